"""The dialog of `raftctl` with the operator: text or JSON, questions, and a line of progress."""

from __future__ import annotations

import json
import sys
import time
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.verbs.operation import Dialog

if TYPE_CHECKING:
    from django.core.management.base import BaseCommand

    from raftdjango.files.progress import Progress

UPDATE_INTERVAL_S = 0.2


class Terminal(Dialog):
    """Writes to the streams of a command. Progress is shown only if stderr is a terminal."""

    def __init__(self, command: BaseCommand, *, wants_json: bool, has_agreed: bool) -> None:
        self.style, self._stdout, self._stderr = command.style, command.stdout, command.stderr
        self._wants_json = wants_json
        self._has_agreed = has_agreed
        self._shows_progress = self._stderr.isatty()
        self._shown_at = 0.0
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
            raise CommandRefused(
                "Nothing was changed. This command cannot ask here: add --yes to go on."
            )
        try:
            answer = input(f"{question} [y/N] ")
        except (EOFError, KeyboardInterrupt):
            answer = ""
            self._stdout.write("")  # End the line of the question.
        if answer.strip().lower() not in {"y", "yes"}:
            raise CommandRefused("Nothing was changed.")

    def step(self, label: str) -> Progress:
        return partial(self._show, label)

    def _show(self, label: str, done: int, total: int) -> None:
        """Rewrite the line, at most once in `UPDATE_INTERVAL_S` unless the step is complete."""
        now = time.monotonic()
        if self._shows_progress and (now - self._shown_at > UPDATE_INTERVAL_S or done >= total):
            self._shown_at = now
            text = f"{label}: {100 * done // max(total, 1)} %"
            self._stderr.write(f"\r{text.ljust(self._width)}", style_func=str, ending="")
            self._stderr.flush()
            self._width = len(text)

    def end_progress(self) -> None:
        """Clear the line of progress for the output that follows."""
        if self._width:
            self._stderr.write("\r" + " " * self._width + "\r", style_func=str, ending="")
            self._width = 0
