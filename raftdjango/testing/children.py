"""Lets the child processes of a test call its clusters, as workers call a raftnode.

With an applier of its own, a child would be a second raftnode on the same file, and would not
queue for the same write lock.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from multiprocessing.connection import Client, Listener
from multiprocessing.util import get_temp_dir
from typing import TYPE_CHECKING, Any

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.fileio.unix import IS_UNIX

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    Answering = Callable[[], AbstractContextManager[Callable[..., Any]]]
    """Returns a context for one thread of a child. It yields the function that answers its calls."""


class Door:
    """In the parent, the socket at which its children and their descendants call."""

    def __init__(self, answering: Answering) -> None:
        self._answering = answering
        self._listener: Listener | None = None
        self._thread: threading.Thread | None = None

    def open(self) -> str:
        """Return the address, or "" if this process may not listen."""
        if self._listener is None:
            try:
                # Calls are pickled, so the socket is in a folder that only this user can enter.
                path = f"{get_temp_dir()}/{os.getpid()}" if IS_UNIX else None
                self._listener = Listener(path, backlog=128)
            except (OSError, RuntimeError):  # The latter is that of pytest-socket.
                return ""
        return str(self._listener.address)

    def serve(self) -> None:
        """Answer calls from now on, if the door is open."""
        if self._listener is not None and self._thread is None:
            self._thread = threading.Thread(target=self._accept, args=[self._listener], daemon=True)
            self._thread.start()

    def forget(self) -> None:
        """In a forked child, leave the socket to the parent."""
        if self._listener is not None:
            self._listener.close()
        self._listener = self._thread = None

    def _accept(self, listener: Listener) -> None:
        with listener:  # If this thread fails, children get an error and do not wait for ever.
            while True:
                with suppress(ConnectionAbortedError):
                    line = listener.accept()
                    threading.Thread(target=self._answer, args=[line], daemon=True).start()

    def _answer(self, line: Any) -> None:
        with line, self._answering() as answer, suppress(EOFError, OSError):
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

    def __init__(self, address: str) -> None:
        self._address = address
        self._of_thread = threading.local()

    def forget_lines(self) -> None:
        """Close the lines that a further child has inherited."""
        self._of_thread = threading.local()

    def call(self, *request: Any) -> Any:
        """Return the parent's answer, or raise its error."""
        # A line that an exception interrupts is dropped, or the next call would get this answer.
        line = vars(self._of_thread).pop("line", None)
        try:
            line = line or Client(self._address)
            line.send(request)
            result, error = line.recv()
        except (EOFError, OSError) as lost:
            raise ClusterUnavailable(
                "This process writes to the test database through that of the tests, which has "
                "ended or could not open a socket. Have the test wait for its children."
            ) from lost
        self._of_thread.line = line
        if error is not None:
            raise error
        return result
