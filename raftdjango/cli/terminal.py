"""Terminal I/O for the operator's commands: text or JSON output, questions and progress."""

from __future__ import annotations

import json
import sys
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.cli.progress_line import ProgressLine
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import is_for_console_script

if TYPE_CHECKING:
    from collections.abc import Mapping
    from contextlib import AbstractContextManager

    from django.core.management.base import BaseCommand

    from raftdjango.utils.files.progress import ProgressCallback

DECLINED = "Nothing was changed."


class Terminal(Dialog):
    """A dialog that writes to a management command's output streams.

    Progress goes to stderr, unless JSON output is enabled. Scripts may parse the output of the
    management commands, so those show only their steps, and only on a terminal.
    """

    def __init__(self, command: BaseCommand, *, wants_json: bool, assume_yes: bool) -> None:
        self.style = command.style
        self._stdout = command.stdout
        self._stderr = command.stderr
        self._wants_json = wants_json
        self._assume_yes = assume_yes
        self._progress = ProgressLine(command.stderr)

    def say(self, text: str) -> None:
        with self.progress_paused():
            if self.is_stdout_reserved:
                self.warn(text)
            elif not self._wants_json:
                self._stdout.write(text)

    def warn(self, text: str, *, is_error: bool = False) -> None:
        with self.progress_paused():
            self._stderr.write(text, style_func=None if is_error else str)

    def report(self, result: object, indent: int | None = None) -> None:
        with self.progress_paused():
            if self._wants_json:
                self._stdout.write(json.dumps(result, indent=indent))

    @property
    def can_ask(self) -> bool:
        return sys.stdin is not None and sys.stdin.isatty()

    def confirm(self, question: str) -> None:
        self.end_progress()
        if not self._assume_yes:
            self.require(question, flag="--yes")

    def require(self, question: str, flag: str) -> None:
        if not self.can_ask:
            super().require(question, flag)
        elif self._read_answer(f"{question} [y/N] ") not in {"y", "yes"}:
            raise OperationAborted(DECLINED)

    def choose(self, question: str, choices: Mapping[str, str]) -> str:
        if not self.can_ask:
            return super().choose(question, choices)
        flags = {str(number): flag for number, flag in enumerate(choices, start=1)}
        lines = [f"  {number}. {choices[flag]} ({flag})" for number, flag in flags.items()]
        self.warn("\n".join([question, *lines]))
        while answer := self._read_answer(f"Type {' or '.join(flags)}, or press Enter to cancel: "):
            if answer in flags:
                return flags[answer]
        raise OperationAborted(DECLINED)

    def offer(self, question: str) -> bool:
        if self._assume_yes or self._wants_json or not self.can_ask:
            return False
        return self._read_answer(f"{question} [Y/n] ") in {"", "y", "yes"}

    def _read_answer(self, prompt: str) -> str | None:
        """Return the answer in lowercase, or None after Ctrl+C or Ctrl+D."""
        stream = self._stdout
        with self.progress_paused():
            if self._stderr.isatty() and not self._stdout.isatty():
                # `input()` would write the question to the file that receives the output.
                stream = self._stderr
                stream.write(prompt, style_func=str, ending="")
                prompt = ""
            try:
                return input(prompt).strip().lower()
            except (EOFError, KeyboardInterrupt):
                stream.write("")  # Terminate the prompt with a newline.
                return None

    def step(self, label: str) -> ProgressCallback:
        if not self._wants_json and (self._stderr.isatty() or is_for_console_script()):
            return partial(self._progress.record, label)
        return super().step(label)

    def working(self, label: str) -> AbstractContextManager[None]:
        if not self._wants_json and is_for_console_script():
            return self._progress.phase(label)
        return super().working(label)

    def progress_paused(self) -> AbstractContextManager[None]:
        return self._progress.paused()

    def end_progress(self) -> None:
        """End the current step, and clear its progress line."""
        self._progress.end_step()
