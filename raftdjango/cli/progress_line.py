"""Show the progress of long work, as a live line on a terminal or as plain lines in a log."""

from __future__ import annotations

import os
import threading
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.management.base import OutputWrapper

UPDATE_INTERVAL_S = 0.2
ESTIMATE_DELAY_S = 1.0
SILENCE_MAX_S = 15.0
"""How long a log may go without any output before it gets a line of progress."""
DEFAULT_COLUMNS = 80


class _Step(NamedTuple):
    """The progress of one step of an operation."""

    label: str
    fraction: float
    """The most recently reported progress, from 0 to 1."""
    started_at: float
    initial_fraction: float
    """The progress at `started_at`, used as the baseline for estimating the remaining time."""

    def describe(self, now: float) -> str:
        """Return the text that follows the label."""
        elapsed_s = now - self.started_at
        if self.fraction >= 1:  # No progress is reported for the remaining work.
            return f": {_format_minutes(elapsed_s)} so far"
        text = f": {int(100 * self.fraction)} %"
        if elapsed_s < ESTIMATE_DELAY_S or self.fraction <= self.initial_fraction:
            return text
        remaining_s = elapsed_s * (1 - self.fraction) / (self.fraction - self.initial_fraction)
        return f"{text}, {_format_minutes(remaining_s)} left"


def _format_minutes(duration_s: float) -> str:
    minutes, seconds = divmod(round(duration_s), 60)
    return f"{minutes}:{seconds:02}"


class ProgressLine:
    """Shows the current step, or else the innermost phase, from a background thread.

    A step ends with the next output. A phase lasts until its block ends.
    """

    def __init__(self, stream: OutputWrapper) -> None:
        self._stream = stream
        self._is_live = stream.isatty()
        self._lock = threading.Lock()
        self._step: _Step | None = None
        self._phases: list[_Step] = []
        self._pause_count = 0
        self._has_thread = False
        self._text = ""
        self._last_output_at = 0.0

    def record(self, label: str, done: int, total: int) -> None:
        """Begin or update a step."""
        fraction = done / total if total else 1.0
        with self._lock:
            step = self._step
            if step is None or step.label != label or fraction < step.fraction:
                step = _Step(label, fraction, time.monotonic(), initial_fraction=fraction)
            self._step = step._replace(fraction=fraction)
            self._start_thread()

    @contextmanager
    def phase(self, label: str) -> Iterator[None]:
        """Show the time that the block has taken."""
        phase = _Step(label, 1.0, time.monotonic(), initial_fraction=1.0)
        with self._lock:
            self._step = None
            self._phases.append(phase)
            self._start_thread()
        try:
            yield
        finally:
            with self._lock:
                self._phases.remove(phase)
            self.end_step()

    @contextmanager
    def paused(self) -> Iterator[None]:
        """End the current step, and write nothing until the block ends."""
        with self._lock:
            self._pause_count += 1
        try:
            self.end_step()
            yield
        finally:
            with self._lock:
                self._pause_count -= 1
                self._last_output_at = time.monotonic()

    def end_step(self) -> None:
        """End the current step, and clear the line."""
        with self._lock:
            self._step = None
            self._draw("", ending="\r")

    def _start_thread(self) -> None:
        if not self._has_thread:
            self._has_thread = True
            self._last_output_at = time.monotonic()
            threading.Thread(target=self._update_periodically, daemon=True).start()

    def _update_periodically(self) -> None:
        while True:
            time.sleep(UPDATE_INTERVAL_S)
            with self._lock:
                if self._step is None and not self._phases:
                    self._has_thread = False
                    return
                if not self._pause_count:
                    self._show(self._step or self._phases[-1])

    def _show(self, step: _Step) -> None:
        now = time.monotonic()
        figures = step.describe(now)
        if self._is_live:
            self._draw(step.label[: max(0, self._width() - len(figures))] + figures)
        elif now - self._last_output_at >= SILENCE_MAX_S:
            self._last_output_at = now
            self._write(f"{step.label}{figures}\n")

    def _width(self) -> int:
        """Return the longest length of a line that does not wrap, and can thus be overwritten."""
        columns = 0
        with suppress(OSError):
            columns = os.get_terminal_size(2).columns
        return (columns or DEFAULT_COLUMNS) - 1

    def _draw(self, text: str, ending: str = "") -> None:
        if text != self._text:
            line = text.ljust(len(self._text))[: self._width()]
            self._write(f"\r{line}{ending}")
            self._text = text

    def _write(self, text: str) -> None:
        self._stream.write(text, style_func=str, ending="")
        self._stream.flush()
