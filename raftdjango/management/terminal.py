"""The dialog of `raftctl` with the operator: text or JSON, questions, and a line of progress."""

from __future__ import annotations

import json
import sys
import threading
import time
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.subcommands.operation import Dialog

if TYPE_CHECKING:
    from django.core.management.base import BaseCommand

    from raftdjango.fileio.progress import Progress

UPDATE_INTERVAL_S = 0.2
ESTIMATE_AFTER_S = 1.0


class _Step(NamedTuple):
    """A step with its last report, and the time and the share of its first."""

    label: str
    share: float
    began: float
    first_share: float

    def describe(self, now: float) -> str:
        passed_s = now - self.began
        if self.share >= 1:  # What follows tells no progress.
            return f"{self.label}: {_minutes(passed_s)} so far"
        text = f"{self.label}: {int(100 * self.share)} %"
        if passed_s < ESTIMATE_AFTER_S or self.share <= self.first_share:
            return text
        left_s = passed_s * (1 - self.share) / (self.share - self.first_share)
        return f"{text}, {_minutes(left_s)} left"


def _minutes(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


class Terminal(Dialog):
    """Writes to the streams of a command. Progress is shown only to a person at a terminal.

    A thread draws its line, so that the line also moves while a step reports nothing.
    """

    def __init__(self, command: BaseCommand, *, wants_json: bool, has_agreed: bool) -> None:
        self.style, self._stdout, self._stderr = command.style, command.stdout, command.stderr
        self._wants_json = wants_json
        self._has_agreed = has_agreed
        self._shows_progress = self._stderr.isatty() and not wants_json
        self._lock = threading.Lock()
        self._step: _Step | None = None
        self._is_drawing = False
        self._width = 0

    def say(self, text: str) -> None:
        self.end_progress()
        if self.is_stdout_taken:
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
        if self._has_agreed:
            return
        if not sys.stdin.isatty():
            raise OperationAborted(
                "Nothing was changed. This command cannot ask here: add --yes to go on."
            )
        try:
            answer = input(f"{question} [y/N] ")
        except (EOFError, KeyboardInterrupt):
            answer = ""
            self._stdout.write("")  # End the line of the question.
        if answer.strip().lower() not in {"y", "yes"}:
            raise OperationAborted("Nothing was changed.")

    def step(self, label: str) -> Progress:
        return partial(self._note, label) if self._shows_progress else super().step(label)

    def end_progress(self) -> None:
        """Clear the line of progress for the output that follows."""
        with self._lock:
            self._step = None
            if self._width:
                self._draw("", ending="\r")

    def _note(self, label: str, done: int, total: int) -> None:
        share = done / total if total else 1.0
        with self._lock:
            step = self._step
            if step is None or step.label != label or share < step.share:
                step = _Step(label, share, time.monotonic(), share)
            self._step = step._replace(share=share)
            if not self._is_drawing:
                self._is_drawing = True
                threading.Thread(target=self._keep_drawing, daemon=True).start()

    def _keep_drawing(self) -> None:
        while True:
            time.sleep(UPDATE_INTERVAL_S)
            with self._lock:
                if self._step is None:
                    self._is_drawing = False
                    return
                self._draw(self._step.describe(time.monotonic()))

    def _draw(self, text: str, ending: str = "") -> None:
        self._stderr.write(f"\r{text.ljust(self._width)}{ending}", style_func=str, ending="")
        self._stderr.flush()
        self._width = len(text)
