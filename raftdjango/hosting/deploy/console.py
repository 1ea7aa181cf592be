"""Show the progress and the errors of each machine, without secrets."""

from __future__ import annotations

import re
import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, TypeVar

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.parallel import start_threads
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.utils.advice import site_option

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractContextManager

    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.ops.dialog import Dialog
    from raftdjango.utils.files.progress import ProgressCallback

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
        self._verbatim = {site_option()}

    def hide(self, values: Iterable[str]) -> None:
        """Never display these values."""
        for value in values:
            spellings = [*value.splitlines(), repr(value)[1:-1]]
            self._secrets.update(text for text in spellings if len(text) >= SECRET_LENGTH_MIN)

    def show_verbatim(self, phrases: Iterable[str]) -> None:
        """Display these public phrases intact, even if they contain the value of a variable.

        For example, `ENVIRONMENT=staging` must not garble `--site staging` in a suggested command.
        """
        self._verbatim.update(phrases)

    def show_domains(self, domains: Iterable[str]) -> None:
        """Display the site's names intact, although projects often keep them in variables."""
        for domain in domains:
            self.show_verbatim([domain, f"https://{domain}", f"https://{domain}/"])

    def _hide_secret(self, secret: str, text: str) -> str:
        phrases = [phrase for phrase in self._verbatim if secret in phrase]
        pattern = "|".join(map(re.escape, [*phrases, secret]))
        return re.sub(pattern, lambda match: "[hidden]" if match[0] == secret else match[0], text)

    def redact(self, text: str) -> str:
        """Return the text without secrets and without characters that a terminal interprets."""
        for secret in sorted(self._secrets - self._verbatim, key=len, reverse=True):
            if secret in text:
                text = self._hide_secret(secret, text)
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

    @property
    def can_ask(self) -> bool:
        """Whether an operator is present to answer questions."""
        return self._dialog.can_ask

    def require(self, question: str, flag: str) -> None:
        """Ask for a confirmation that only `flag` replaces."""
        with self._lock:
            self._dialog.require(self.redact(question), flag)

    def choose(self, question: str, choices: Mapping[str, str]) -> str:
        """Return the flag that the operator chooses. `choices` describes each flag."""
        with self._lock:
            return self._dialog.choose(self.redact(question), choices)

    def offer(self, question: str) -> bool:
        """Return whether the operator wants an optional step."""
        with self._lock:
            return self._dialog.offer(self.redact(question))

    def step(self, label: str) -> ProgressCallback:
        """Return a progress callback for a long step."""
        return self._dialog.step(self.redact(label))

    def begin(self, label: str) -> None:
        """Indicate the start of a long step whose progress cannot be measured."""
        self._dialog.begin(self.redact(label))

    def working(self, label: str) -> AbstractContextManager[None]:
        """Show how long a block has taken. Unlike a step, this continues after a message."""
        return self._dialog.working(self.redact(label))

    def progress_paused(self) -> AbstractContextManager[None]:
        """Show no progress during a block in which another program uses the terminal."""
        return self._dialog.progress_paused()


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
