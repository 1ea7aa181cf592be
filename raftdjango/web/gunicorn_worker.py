"""A gunicorn worker that gives each connection a thread, but leaves the HTTP protocol to gunicorn.

gunicorn's own threaded worker does not fit here. It accepts connections while other workers are
idle, never notices a hung view, and in some releases drops accepted connections when it stops.

A thread cannot be killed, so only the exit of the process ends a hung view. However, gunicorn does
not replace a worker until it has exited, and an exit interrupts the worker's downloads. A worker
that needs a restart therefore keeps serving until it has no other long request. It stops
waiting for that after `MAX_RESTART_DELAY_S`, or when it cannot accept any more connections.
"""

from __future__ import annotations

import gc
import math
import os
import re
import selectors
import socket
import sys
import time
import traceback
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

from gunicorn.workers.sync import SyncWorker

from raftdjango.consistency.cluster_page import PATH_SUFFIX
from raftdjango.middleware.admission.entering import queue_timeout_s
from raftdjango.middleware.admission.gate import RequestGate
from raftdjango.middleware.admission.lanes import Kind
from raftdjango.middleware.admission.rejections import rejection, report_rejection
from raftdjango.middleware.admission.slots import SWITCH_INTERVAL_S
from raftdjango.utils.allocator import PeriodicRelease, use_one_arena
from raftdjango.web.threads import ThreadPool
from raftdjango.web.visitors import is_abandoned
from raftdjango.web.wsgi import ProxiedApplication

if TYPE_CHECKING:
    from wsgiref.types import WSGIApplication

SILENCE_S = 300.0
"""Time after which a transfer without progress is ended. The proxy relays slow ones in bursts."""
BUSY_DELAY_S = 0.01
"""How long a busy worker leaves a connection to the others. It may be a health check."""
SHORT_DELAY_S = 0.001
"""The same for a worker that will soon be busy, with a new request or with a waiting write."""
DELAY_PER_WRITE_S = 0.0002
LONG_REQUEST_S = 1.0
MAX_RESTART_DELAY_S = 600.0
FORCED_RESTART_GRACE_S = 5.0
HEARTBEAT_S = 0.5

REQUEST_BYTES_MAX = 64 * 1024

_WRITE = re.compile(rb"(?:POST|PUT|PATCH|DELETE) (/[^ ?]*)\S* HTTP/1\.1\r\n")
_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: (\d{1,9})\r\n")
_ACCEPT = re.compile(rb"\r\naccept: ([^\r]*)")


class Worker(SyncWorker):  # type: ignore[misc]
    """Serves a WSGI application on the proxy's socket."""

    alive: bool
    max_requests: int
    wsgi: WSGIApplication

    def run(self) -> None:
        """Serve requests until the worker is stopped or needs a restart."""
        # Collecting the preloaded project's objects would copy their pages, and delay the exit.
        gc.freeze()
        use_one_arena()
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        # gunicorn would reject a request whose `X-Forwarded-Ssl` contradicts the proxy's header.
        self.cfg.set("secure_scheme_headers", {})
        self._gate = RequestGate(self.cfg.threads, queue_timeout_s(), self.cfg.worker_connections)
        self._accepted_at = 0.0
        self._is_catching_up = False
        self._pool = ThreadPool()
        self._hung_threads: set[int] = set()
        self._restart_deadline = math.inf
        self._grace_s = self.cfg.graceful_timeout
        # The base class would stop at this limit immediately, even during a download.
        self._request_limit = self.max_requests
        self.max_requests = sys.maxsize
        self.wsgi = ProxiedApplication(self.wsgi, self._gate)
        try:
            self._accept_connections()
            self._finish_requests()
        except Exception:
            self.log.exception("The worker failed, and will be restarted.")
        finally:
            if unfinished := self._pool.job_count:
                self.log.warning("The worker is exiting with %d unfinished requests.", unfinished)
                os._exit(0)  # A normal exit would wait for the threads.
            self._pool.stop_idle_threads()

    def handle_request(self, *args: Any) -> None:
        """Respond to a request, without logging an error if the visitor stops reading."""
        with suppress(TimeoutError):
            super().handle_request(*args)

    def _accept_connections(self) -> None:
        signal_pipe = self.PIPE[0]
        memory = PeriodicRelease()
        with selectors.DefaultSelector() as selector:
            selector.register(signal_pipe, selectors.EVENT_READ)
            for listener in self.sockets:
                listener.setblocking(False)  # noqa: FBT003
                selector.register(listener, selectors.EVENT_READ, listener)
            while self.alive and self.is_parent_alive():
                self.notify()
                memory.release_if_due()
                self._find_hung_views()
                if self._should_restart():
                    return
                events = selector.select(0 if self._is_catching_up else HEARTBEAT_S)
                if not events:
                    self._is_catching_up = False
                for key, _ in events:
                    if key.fd == signal_pipe:
                        os.read(signal_pipe, 4096)
                    else:
                        self._accept(key.data)

    def _accept(self, listener: socket.socket) -> None:
        if self._is_full():
            time.sleep(BUSY_DELAY_S)
            return
        if not self._is_catching_up:
            self._defer_to_other_workers()
        try:
            connection, address = listener.accept()
        except (BlockingIOError, ConnectionAbortedError):
            return
        # If this worker is crowded, so are the others. A delay for each connection would let a
        # flood fill the socket's queue, where health checks and reads cannot overtake it.
        self._is_catching_up = self._pool.is_crowded
        # Thousands of abandoned health checks collect in the socket while no server is running.
        if is_abandoned(connection) or (
            self._pool.is_crowded and reject_early(connection, self._gate)
        ):
            connection.close()
            return
        connection.settimeout(SILENCE_S)
        self._accepted_at = time.monotonic()
        try:
            self._pool.submit(partial(self.handle, listener, connection, address))
        except RuntimeError:
            connection.close()
            self.log.error(
                "A request was dropped because no thread could be started for it. Check the "
                "machine's free memory and the service's TasksMax limit."
            )

    def _defer_to_other_workers(self) -> None:
        """Give a less busy worker time to accept a connection.

        The processes take turns at the write lock, so their backlogs must stay about equal.
        """
        write_count = self._gate.write_count
        is_arriving = self._pool.job_count and time.monotonic() - self._accepted_at < SHORT_DELAY_S
        if is_arriving or write_count:
            time.sleep(min(SHORT_DELAY_S + DELAY_PER_WRITE_S * write_count, BUSY_DELAY_S))
        self._gate.wait_until_free(BUSY_DELAY_S)

    def _is_full(self) -> bool:
        return bool(self._pool.job_count >= self.cfg.worker_connections)

    def _find_hung_views(self) -> None:
        hung_threads = self._gate.running_longer_than(self.cfg.timeout or math.inf)
        for thread_id in hung_threads - self._hung_threads:
            self.log.error(
                "A view has run for more than %d seconds, so its worker will be restarted. Move "
                "long work to a background task. The view's stack is:\n%s",
                self.cfg.timeout,
                "".join(traceback.format_stack(sys._current_frames().get(thread_id))),
            )
        self._hung_threads = hung_threads

    def _should_restart(self) -> bool:
        if not self._hung_threads and self.nr < self._request_limit:
            self._restart_deadline = math.inf
            return False
        now = time.monotonic()
        self._restart_deadline = min(self._restart_deadline, now + MAX_RESTART_DELAY_S)
        if now >= self._restart_deadline or self._is_full():
            self._grace_s = FORCED_RESTART_GRACE_S
            return True
        return self._pool.count_older_than(LONG_REQUEST_S) <= len(self._hung_threads)

    def _finish_requests(self) -> None:
        deadline = time.monotonic() + self._grace_s
        while time.monotonic() < deadline:
            self.notify()
            # Count first, so that a hung view that ends meanwhile cannot hide another request.
            unfinished = self._pool.job_count
            self._find_hung_views()
            if unfinished <= len(self._hung_threads):
                return
            time.sleep(BUSY_DELAY_S)


def reject_early(connection: socket.socket, gate: RequestGate) -> bool:
    """Respond with status 503 if the gate would, and return whether it did. This never blocks.

    In a rush, most requests are rejected. Giving each of them a thread and gunicorn's parser takes
    CPU time from the requests that are served, and reads have to wait in the socket meanwhile.

    This function only peeks at the request, and only recognizes the plain requests that the proxy
    sends. Anything else, including a request that has not arrived completely, reaches the gate as
    usual.
    """
    try:
        request = connection.recv(REQUEST_BYTES_MAX, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return False
    path = _path_of_write(request)
    if path is None or not gate.rejects_page(Kind.WRITE, path):
        return False
    head, separator, body = request.partition(b"\r\n\r\n")
    head = head.lower() + separator
    length = _CONTENT_LENGTH.search(head)
    if not separator or not length or int(length[1]) != len(body):
        return False
    report_rejection(gate.awaited_alias)
    with suppress(OSError):
        # If a connection is closed with unread data, the proxy gets a reset instead of a response.
        connection.recv(len(request), socket.MSG_DONTWAIT)
        connection.send(_response(head), socket.MSG_DONTWAIT)
    return True


def _path_of_write(request: bytes) -> str | None:
    """Return the path without its script prefix, unless the request may have a higher priority."""
    match = _WRITE.match(request)
    if not match:
        return None
    path = unquote(match[1]).removeprefix(os.environ.get("SCRIPT_NAME", ""))
    # Resolving the path could run the project's code, which must not block the worker's main loop.
    return None if path.endswith(PATH_SUFFIX) else path


def _response(head: bytes) -> bytes:
    accept = _ACCEPT.search(head)
    headers, body = rejection(accept[1].decode("latin-1") if accept else "")
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n{lines}\r\n".encode() + body
