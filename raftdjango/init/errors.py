"""The exception that stops `init`, and the list of the reasons to raise it."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.core.management import CommandError

from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from collections.abc import Iterator


class InitError(Exception):
    """The command cannot continue. The message gives the reason and the next step."""


class Obstacles:
    """Collects the reasons to stop, so that the user can fix all of them before the next run."""

    def __init__(self) -> None:
        self.reasons: list[str] = []
        self.postscript = ""
        """A paragraph to show once, below the reasons."""

    def add(self, reason: str) -> None:
        if reason not in self.reasons:
            self.reasons.append(reason)

    @contextmanager
    def collect(self) -> Iterator[None]:
        """Record the error of a block and continue after it. The block must ask no questions."""
        try:
            yield
        except (InitError, CommandError, OperationAborted, UsageError) as error:
            self.add(str(error))

    def describe(self) -> str:
        if len(self.reasons) == 1:
            return self.reasons[0]
        items = [f"{number}. {reason}" for number, reason in enumerate(self.reasons, 1)]
        return "\n\n".join([f"init has found {len(items)} problems.", *items])

    def raise_if_any(self) -> None:
        if self.reasons:
            raise InitError(f"{self.describe()}\n\n{self.postscript}".strip())
