"""Terminal I/O for `raftctl`: text or JSON output, confirmation prompts and a progress line."""

from __future__ import annotations

import json
import sys
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted

if TYPE_CHECKING:
    from django.core.management.base import BaseCommand

    from raftdjango.fileio.progress import ProgressCallback

UPDATE_INTERVAL_S = 0.2
ESTIMATE_DELAY_S = 1.0


class _Step(NamedTuple):
    """The progress of one step of an operation."""

    label: str
    fraction: float
    """The most recently reported progress, from 0 to 1."""
    started_at: float
    initial_fraction: float
    """The progress at `started_at`, used as the baseline for estimating the remaining time."""

    def describe(self, now: float) -> str:
        elapsed_s = now - self.started_at
        if self.fraction >= 1:  # No progress is reported for the remaining work.
            return f"{self.label}: {_format_minutes(elapsed_s)} so far"
        text = f"{self.label}: {int(100 * self.fraction)} %"
        if elapsed_s < ESTIMATE_DELAY_S or self.fraction <= self.initial_fraction:
            return text
        remaining_s = elapsed_s * (1 - self.fraction) / (self.fraction - self.initial_fraction)
        return f"{text}, {_format_minutes(remaining_s)} left"


def _format_minutes(duration_s: float) -> str:
    minutes, seconds = divmod(round(duration_s), 60)
    return f"{minutes}:{seconds:02}"


class Terminal(Dialog):
    """A dialog that writes to a management command's output streams.

    Progress is shown only if stderr is a terminal and JSON output is disabled. A background thread
    redraws the progress line, so the time keeps updating between progress reports.
    """

    def __init__(self, command: BaseCommand, *, wants_json: bool, assume_yes: bool) -> None:
        self.style = command.style
        self._stdout = command.stdout
        self._stderr = command.stderr
        self._wants_json = wants_json
        self._assume_yes = assume_yes
        self._shows_progress = self._stderr.isatty() and not wants_json
        self._lock = threading.Lock()
        self._step: _Step | None = None
        self._is_drawing = False
        self._line_width = 0

    def say(self, text: str) -> None:
        self.end_progress()
        if self.is_stdout_reserved:
            self.warn(text)
        elif not self._wants_json:
            self._stdout.write(text)

    def warn(self, text: str, *, is_error: bool = False) -> None:
        self.end_progress()
        self._stderr.write(text, style_func=None if is_error else str)

    def report(self, result: object, indent: int | None = None) -> None:
        self.end_progress()
        if self._wants_json:
            self._stdout.write(json.dumps(result, indent=indent))

    def confirm(self, question: str) -> None:
        self.end_progress()
        if self._assume_yes:
            return
        if not sys.stdin.isatty():
            raise OperationAborted(
                "Nothing was changed. This command requires confirmation, but standard input is "
                f"not a terminal. Pass --yes to confirm the following: {question}"
            )
        try:
            answer = input(f"{question} [y/N] ")
        except (EOFError, KeyboardInterrupt):
            answer = ""
            self._stdout.write("")  # Terminate the prompt with a newline.
        if answer.strip().lower() not in {"y", "yes"}:
            raise OperationAborted("Nothing was changed.")

    def step(self, label: str) -> ProgressCallback:
        return (
            partial(self._record_progress, label) if self._shows_progress else super().step(label)
        )

    def end_progress(self) -> None:
        """Clear the progress line before other output is written."""
        with self._lock:
            self._step = None
            if self._line_width:
                self._draw("", ending="\r")

    def _record_progress(self, label: str, done: int, total: int) -> None:
        fraction = done / total if total else 1.0
        with self._lock:
            step = self._step
            if step is None or step.label != label or fraction < step.fraction:
                step = _Step(
                    label, fraction, started_at=time.monotonic(), initial_fraction=fraction
                )
            self._step = step._replace(fraction=fraction)
            if not self._is_drawing:
                self._is_drawing = True
                threading.Thread(target=self._redraw_periodically, daemon=True).start()

    def _redraw_periodically(self) -> None:
        while True:
            time.sleep(UPDATE_INTERVAL_S)
            with self._lock:
                if self._step is None:
                    self._is_drawing = False
                    return
                self._draw(self._step.describe(time.monotonic()))

    def _draw(self, text: str, ending: str = "") -> None:
        self._stderr.write(f"\r{text.ljust(self._line_width)}{ending}", style_func=str, ending="")
        self._stderr.flush()
        self._line_width = len(text)
