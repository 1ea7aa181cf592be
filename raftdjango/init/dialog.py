"""Asks the questions that the command line has not answered."""

from __future__ import annotations

import sys
import textwrap

from raftdjango.init.errors import InitError

WIDTH = 88


def say(text: str = "") -> None:
    """Print a line immediately, so that it appears before the output of a child process."""
    sys.stdout.write(f"{text}\n")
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
    """Asks questions, and collects the notes that are shown with the plan."""

    def __init__(self, *, accepts_defaults: bool) -> None:
        self._accepts_defaults = accepts_defaults
        self.notes: list[str] = []

    def confirm(self, question: str, flags: str, *, default: bool | None) -> bool:
        """Ask a yes-or-no question. `--yes` cannot answer a question that has no default."""
        if self._accepts_defaults and default is not None:
            return default
        answers = {"y": True, "yes": True, "n": False, "no": False, "": default}
        choices = {True: "[Y/n]", False: "[y/N]", None: "[y/n]"}[default]
        while True:
            answer = answers.get(self._read(question, flags, choices).lower())
            if answer is not None:
                return answer

    def ask(self, question: str, flags: str, *, default: str | None = None) -> str:
        """Ask for a value. `--yes` cannot answer a question that has no default."""
        if self._accepts_defaults and default is not None:
            return default
        while True:
            answer = self._read(question, flags, f"[{default}]" if default else ">") or default
            if answer:
                return answer

    def _read(self, question: str, flags: str, prompt: str) -> str:
        unanswered = InitError(f"{wrap(question)}\nAnswer this question with {flags}.")
        if not sys.stdin.isatty():
            raise unanswered
        try:
            return input(f"\n{wrap(question)} {prompt} ").strip()
        except EOFError:
            raise unanswered from None
