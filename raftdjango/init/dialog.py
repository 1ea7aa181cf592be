"""Asks the questions that the command line has not answered."""

from __future__ import annotations

import sys
import textwrap
from typing import TYPE_CHECKING

from raftdjango.init.errors import InitError, Obstacles

if TYPE_CHECKING:
    from collections.abc import Callable

WIDTH = 88


def say(text: str = "") -> None:
    """Print a line immediately, so that it appears before the output of a child process."""
    # A quoted line or a file's name may contain bytes that are not UTF-8.
    sys.stdout.write(f"{text}\n".encode(errors="backslashreplace").decode())
    sys.stdout.flush()


def wrap(text: str, prefix: str = "") -> str:
    """Wrap a paragraph without breaking any paths or options."""
    return textwrap.fill(
        text,
        WIDTH,
        initial_indent=prefix,
        subsequent_indent=" " * len(prefix),
        break_long_words=False,
        break_on_hyphens=False,
    )


class Dialog:
    """Asks questions, and collects the obstacles and the notes that are shown with the plan."""

    is_rehearsal = False

    def __init__(self, *, accepts_defaults: bool) -> None:
        self.accepts_defaults = accepts_defaults
        self.notes: list[str] = []
        self.obstacles = Obstacles()
        self.choices: dict[str, bool] = {}
        """The user's answer to each yes-or-no question so far, by the question's flags."""
        self.rehearse: Callable[[], None] | None = None
        """Raises `InitError` if no answers to the remaining questions would lead to a plan."""
        self.needs_rehearsal = True
        """Whether `rehearse` runs before the next question."""

    def show(self, text: str) -> None:
        """Print something that the user needs in order to answer."""
        say(text)

    def confirm(self, question: str, flags: str, *, default: bool | None) -> bool:
        """Ask a yes-or-no question. `--yes` cannot answer a question that has no default."""
        if self.accepts_defaults and default is not None:
            return default
        answers = {"y": True, "yes": True, "n": False, "no": False, "": default}
        choices = {True: "[Y/n]", False: "[y/N]", None: "[y/n]"}[default]
        while True:
            answer = answers.get(self._read(question, flags, choices).lower())
            if answer is not None:
                self.choices[flags] = answer
                return answer

    def ask(self, question: str, flags: str, *, default: str | None = None) -> str:
        """Ask for a value. `--yes` cannot answer a question that has no default."""
        if self.accepts_defaults and default is not None:
            return default
        while True:
            answer = self._read(question, flags, f"[{default}]" if default else ">") or default
            if answer:
                return answer

    def _read(self, question: str, flags: str, prompt: str) -> str:
        if self.rehearse and self.needs_rehearsal:
            self.needs_rehearsal = False
            self.rehearse()
        self.obstacles.raise_if_any()
        unanswered = InitError(f"{wrap(question)}\nAnswer this question with {flags}.")
        if not sys.stdin.isatty():
            raise unanswered
        try:
            return input(f"\n{wrap(question)} {prompt} ").strip()
        except EOFError:
            raise unanswered from None
