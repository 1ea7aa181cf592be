"""Selects the points at which a test cuts the power. Each point is just before a sync."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import pytest

LOG_APPEND = r"\.wal$"
COMPACTION = r"(terms\.new|base\.unfinished)$"


class Step(NamedTuple):
    """The arguments of `Site.break_at()`."""

    pattern: str
    skip: int = 0


DATABASE_CREATION = Step(r"db\.sqlite3-wal$")
"""The new database has switched to WAL mode, but the deletion of its journal is not durable yet."""

Scenario = Callable[[Step], bool]
"""Cuts the power at a step and checks the result. Returns whether the operation got to the step."""


def steps(*selected: Step) -> pytest.MarkDecorator:
    """Give a test the argument `at_each_step`, a function that runs a `Scenario` repeatedly.

    The short form of the test uses the selected steps. The slow form uses the first sync, then the
    second sync, and so on, until the operation finishes first.
    """
    # The default timeout is meant for one scenario, but the slow form runs dozens of them.
    slow = [pytest.mark.slow, pytest.mark.timeout(3600)]
    forms = [pytest.param(_at_every_step, id="every", marks=slow)]
    if selected:
        forms.append(pytest.param(partial(_at_selected_steps, selected), id="selected"))
    return pytest.mark.parametrize("at_each_step", forms)


def _at_selected_steps(selected: tuple[Step, ...], scenario: Scenario) -> None:
    for step in selected:
        assert scenario(step), f"The operation has finished without reaching {step}."


def _at_every_step(scenario: Scenario) -> None:
    for skip in itertools.count():
        if not scenario(Step(".", skip)):
            assert skip, "The operation has finished without any sync."
            return
