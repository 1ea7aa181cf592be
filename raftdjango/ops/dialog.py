"""The base class for showing messages to the operator and asking for confirmation."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.core.management.color import no_style

from raftdjango.fileio.progress import no_progress

if TYPE_CHECKING:
    from raftdjango.fileio.progress import ProgressCallback


class Dialog:
    """The interface through which an operation communicates with the operator.

    The admin uses this base class, which only collects messages: the operator has already confirmed
    the operation and sees only its result. `raftctl` uses an interactive subclass, `Terminal`.
    """

    style = no_style()
    is_stdout_reserved = False
    """Whether a file is being written to standard output. If so, messages must go elsewhere."""

    def __init__(self) -> None:
        self.messages: list[str] = []

    def say(self, text: str) -> None:
        """Display a human-readable message. `--json` suppresses these messages."""
        self.messages.append(text)

    def warn(self, text: str, *, is_error: bool = False) -> None:
        """Display a warning. Warnings are displayed even with `--json`."""
        self.messages.append(text)

    def report(self, result: object, indent: int | None = None) -> None:
        """Output the machine-readable result if `--json` was given."""

    def confirm(self, question: str) -> None:
        """Ask for confirmation, and raise `OperationAborted` if the operator declines."""

    def step(self, label: str) -> ProgressCallback:
        """Return a progress callback for a long step. It accepts `(done, total)` in any unit."""
        return no_progress

    def begin(self, label: str) -> None:
        """Indicate the start of a long step whose progress cannot be measured."""
        self.step(label)(0, 0)
