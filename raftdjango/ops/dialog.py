"""The base class for showing messages to the operator and asking for confirmation."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from django.core.management.color import no_style

from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.utils.files.progress import ProgressCallback


class Dialog:
    """The interface through which an operation communicates with the operator.

    The admin uses this base class, which only collects messages: the operator has already confirmed
    the operation and sees only its result. `raftctl` uses an interactive subclass, `Terminal`.
    """

    style = no_style()
    is_stdout_reserved = False
    """Whether a file is being written to standard output. If so, messages must go elsewhere."""
    manages_services = False
    """Whether the caller starts the machine's services after a repair, or says how to do so."""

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

    @property
    def can_ask(self) -> bool:
        """Whether an operator is present to answer questions."""
        return False

    def confirm(self, question: str) -> None:
        """Ask for confirmation, and raise `OperationAborted` if the operator declines."""

    def require(self, question: str, flag: str) -> None:
        """Ask for a confirmation that only `flag` replaces. Don't call this if it was given."""
        raise OperationAborted(
            "Nothing was changed. This command requires confirmation, but standard input is "
            f"not a terminal. Pass {flag} to confirm the following: {question}"
        )

    def choose(self, question: str, choices: Mapping[str, str]) -> str:
        """Ask even with `--yes`, and return the chosen flag. `choices` describes each flag."""
        lines = "".join(f"\n  {flag}: {text}" for flag, text in choices.items())
        raise OperationAborted(
            "Nothing was changed. This command has a question, but standard input is not a "
            f"terminal. {question} Pass one of these options:{lines}"
        )

    def offer(self, question: str) -> bool:
        """Return whether the operator wants an optional step. A script never gets that step."""
        return False

    def notify(self, event: str, data: object = None) -> None:
        """Wait until the operator's computer has handled an event, or raise `OperationAborted`."""

    def step(self, label: str) -> ProgressCallback:
        """Return a progress callback for a long step. It accepts `(done, total)` in any unit."""
        return no_progress

    def begin(self, label: str) -> None:
        """Indicate the start of a long step whose progress cannot be measured."""
        self.step(label)(0, 0)

    def working(self, label: str) -> AbstractContextManager[None]:
        """Show how long a block has taken. Unlike a step, this continues after a message."""
        return nullcontext()

    def progress_paused(self) -> AbstractContextManager[None]:
        """Show no progress during a block in which another program uses the terminal."""
        return nullcontext()
