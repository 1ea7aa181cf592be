"""Repeat and time an operation for the duration of a round."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from typing import TypeVar

Result = TypeVar("Result")

ROUND_S = 5.0
"""The duration of a round.

A shorter round can miss periodic work, such as checkpoints, or be dominated by one stall.
"""


def positive_seconds(text: str) -> float:
    if float(text) <= 0:
        raise argparse.ArgumentTypeError("The duration must be positive.")
    return float(text)


def add_seconds_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--seconds", type=positive_seconds, default=ROUND_S, help="the duration of each round"
    )


def repeat_for(seconds: float, operation: Callable[[], Result]) -> list[Result]:
    """Call `operation` until the time is up, and at least once. Return its results."""
    deadline = time.monotonic() + seconds
    results = [operation()]
    while time.monotonic() < deadline:
        results.append(operation())
    return results


def time_calls(seconds: float, operation: Callable[[], object], pause_s: float = 0) -> list[float]:
    """Call `operation` until the time is up, and return each call's duration in seconds."""

    def time_call() -> float:
        if pause_s:
            time.sleep(pause_s)
        started_at = time.perf_counter()
        operation()
        return time.perf_counter() - started_at

    return repeat_for(seconds, time_call)
