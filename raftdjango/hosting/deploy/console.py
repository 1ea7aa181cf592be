"""Show the progress and the errors of each machine, without secrets."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.parallel import start_threads
from raftdjango.ops.text.escaping import escape_unprintable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.ops.dialog import Dialog

R = TypeVar("R")

SECRET_LENGTH_MIN = 6
"""Shorter values, such as "1" or "true", are not secrets, and hiding them would garble the text."""


class Console:
    """Writes to the operator's terminal from any thread.

    The machines' output includes logs and tracebacks, which may quote any environment variable.
    """

    def __init__(self, dialog: Dialog) -> None:
        self._dialog = dialog
        self._lock = threading.Lock()
        self._secrets: set[str] = set()

    def hide(self, values: Iterable[str]) -> None:
        """Never display these values."""
        for value in values:
            spellings = [*value.splitlines(), repr(value)[1:-1]]
            self._secrets.update(text for text in spellings if len(text) >= SECRET_LENGTH_MIN)

    def redact(self, text: str) -> str:
        """Return the text without secrets and without characters that a terminal interprets."""
        for secret in sorted(self._secrets, key=len, reverse=True):
            text = text.replace(secret, "[hidden]")
        return "\n".join(map(escape_unprintable, text.expandtabs(4).split("\n")))

    def say(self, text: str) -> None:
        """Display a message."""
        with self._lock:
            self._dialog.say(self.redact(text))

    def warn(self, text: str) -> None:
        """Display a warning."""
        with self._lock:
            self._dialog.warn(self.redact(text))

    def confirm(self, question: str) -> None:
        """Ask for confirmation, and raise `OperationAborted` if the operator declines."""
        with self._lock:
            self._dialog.confirm(self.redact(question))


@contextmanager
def errors_of(node: str) -> Iterator[None]:
    """Put the node's name in front of any error in the block."""
    try:
        yield
    except OperationAborted as error:
        raise OperationAborted(f"{node}: {error}") from None


def on_each(machines: Sequence[Machine], step: Callable[[Machine], R]) -> dict[str, R]:
    """Run a step on the machines concurrently, and return the results by node.

    If the step fails anywhere, wait for all machines and raise one error that lists the failures.
    """
    results = {}
    nodes_by_error: dict[str, list[str]] = {}
    for machine, future in zip(machines, start_threads(step, machines), strict=True):
        try:
            results[machine.node] = future.result()
        except OperationAborted as error:
            nodes_by_error.setdefault(str(error), []).append(machine.node)
    if nodes_by_error:
        lines = [f"{', '.join(nodes)}: {error}" for error, nodes in nodes_by_error.items()]
        raise OperationAborted("\n".join(lines))
    return results
