"""Lets forked children of a test call the clusters of their parent, as workers call a raftnode.

With an applier of its own, a child would be a second raftnode on the same file, and would not
queue for the same write lock.
"""

from __future__ import annotations

import socket
import threading
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any

from raftdjango.exceptions import ClusterUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    Answering = Callable[[], AbstractContextManager[Callable[..., Any]]]
    """Returns a context for one thread of a child. It yields the function that answers its calls."""


def serve(door: socket.socket, answering: Answering) -> None:
    """In the parent, answer the calls of a child and its descendants until they have all ended."""
    threading.Thread(target=_accept, args=(door, answering), daemon=True).start()


def _accept(door: socket.socket, answering: Answering) -> None:
    with door:
        door.settimeout(None)
        while descriptors := socket.recv_fds(door, 1, 1)[1]:
            line = Connection(descriptors[0])
            threading.Thread(target=_answer, args=(line, answering), daemon=True).start()


def _answer(line: Connection, answering: Answering) -> None:
    with line, answering() as answer, suppress(EOFError, OSError):
        while True:
            request = line.recv()
            result: tuple[Any, Exception | None]
            try:
                result = answer(*request), None
            except Exception as error:
                result = None, error
            line.send(result)


class Parent:
    """In the child, the way to the parent. Each thread has a line of its own, since calls block."""

    def __init__(self, door: socket.socket) -> None:
        self._door = door
        self._of_thread = threading.local()

    def forget_lines(self) -> None:
        """Close the lines that a further child has inherited."""
        self._of_thread = threading.local()

    def call(self, *request: Any) -> Any:
        """Return the parent's answer, or raise its error."""
        # A line that an exception interrupts is dropped, or the next call would get this answer.
        line = vars(self._of_thread).pop("line", None)
        try:
            line = line or self._new_line()
            line.send(request)
            result, error = line.recv()
        except (EOFError, OSError) as lost:
            raise ClusterUnavailable(
                "The process of the tests has ended, through which this forked one writes to the "
                "test database. Have the test wait for its children."
            ) from lost
        self._of_thread.line = line
        if error is not None:
            raise error
        return result

    def _new_line(self) -> Connection:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            for end in ours, theirs:
                end.settimeout(None)  # The project may have set a default.
            socket.send_fds(self._door, [b"."], [theirs.fileno()])
            return Connection(ours.detach())
