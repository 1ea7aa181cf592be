"""Lets a test's child processes send requests to the clusters in the test process.

The test process plays the role of the raftnode. If a child ran its own applier, it would act as a
second raftnode on the same file and would not share the parent's write lock.
"""

from __future__ import annotations

import os
import threading
from contextlib import suppress
from multiprocessing.connection import Client, Listener
from multiprocessing.util import get_temp_dir
from typing import TYPE_CHECKING, Any

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.utils.files.unix import IS_UNIX

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    SessionFactory = Callable[[], AbstractContextManager[Callable[..., Any]]]
    """Creates a context manager that yields the request handler for a child's connection."""


class ParentServer:
    """The server in the test process that handles requests from all descendant processes."""

    def __init__(self, session_factory: SessionFactory) -> None:
        self._session_factory = session_factory
        self._listener: Listener | None = None
        self._thread: threading.Thread | None = None

    def listen(self) -> str:
        """Open the listening socket if necessary, and return its address.

        Return an empty string if the socket cannot be opened. Child processes can still start in
        that case, and fail only when they send a request.
        """
        if self._listener is None:
            try:
                # Requests are pickled, so the socket must be in a directory that only the current
                # user can access.
                path = f"{get_temp_dir()}/{os.getpid()}" if IS_UNIX else None
                self._listener = Listener(path, backlog=128)
            except (OSError, RuntimeError):  # pytest-socket raises a RuntimeError.
                return ""
        return str(self._listener.address)

    def serve(self) -> None:
        """Start handling requests in a background thread, provided that the socket is open."""
        if self._listener is not None and self._thread is None:
            self._thread = threading.Thread(target=self._accept, args=[self._listener], daemon=True)
            self._thread.start()

    def reset_after_fork(self) -> None:
        """Close the listening socket that a forked child has inherited from its parent."""
        if self._listener is not None:
            self._listener.close()
        self._listener = None
        self._thread = None

    def _accept(self, listener: Listener) -> None:
        # Close the listener if this thread fails, so that children get an error instead of hanging.
        with listener:
            while True:
                with suppress(ConnectionAbortedError):
                    connection = listener.accept()
                    threading.Thread(
                        target=self._handle_connection, args=[connection], daemon=True
                    ).start()

    def _handle_connection(self, connection: Any) -> None:
        with connection, self._session_factory() as handle, suppress(EOFError, OSError):
            while True:
                request = connection.recv()
                response: tuple[Any, Exception | None]
                try:
                    response = (handle(*request), None)
                except Exception as error:
                    response = (None, error)
                connection.send(response)


class ParentClient:
    """A child process's client for `ParentServer`.

    Each thread uses its own connection because requests can block.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._thread_state = threading.local()

    def reset_after_fork(self) -> None:
        """Discard the connections that a forked child has inherited from its parent."""
        self._thread_state = threading.local()

    def call(self, *request: Any) -> Any:
        """Send a request to the parent and return the result. Re-raise any remote exception."""
        # The connection is only stored again after a complete exchange. If an interrupted
        # connection were reused, the next call would receive the response to this request.
        connection = vars(self._thread_state).pop("connection", None)
        try:
            if connection is None:
                connection = Client(self._address)
            connection.send(request)
            result, error = connection.recv()
        except (EOFError, OSError) as connection_error:
            raise ClusterUnavailable(
                "Could not reach the test process, which handles all writes to the test database. "
                "That process has either exited or failed to open a socket. Make sure that the "
                "test waits for its child processes to finish."
            ) from connection_error
        self._thread_state.connection = connection
        if error is not None:
            raise error
        return result
