"""Serve an ASGI application with several uvicorn processes.

The application is imported once, before the workers are forked, unless it starts a thread. If the
import or a worker's startup fails, the server exits with an error. A worker that exits later is
replaced.
"""

from __future__ import annotations

import argparse
import gc
import logging
import multiprocessing
import os
import signal
import socket
import sys
import time
import traceback
from contextlib import ExitStack, closing, contextmanager
from functools import cache, partial
from typing import TYPE_CHECKING, Any

import uvicorn
from asgiref.compatibility import guarantee_single_callable
from django.utils.module_loading import import_string

from raftdjango.middleware.admission.slots import SWITCH_INTERVAL_S
from raftdjango.settings import minimums
from raftdjango.utils.allocator import freeze_heap, use_one_arena
from raftdjango.utils.files.body_budget import BodyTooLarge, BudgetedBody, body_factory
from raftdjango.utils.files.temporary import DiskFull
from raftdjango.utils.sizing import AUTO, PROCESSES_MAX, local_size
from raftdjango.web import full_disk
from raftdjango.web.asgi_gate import GatedApplication
from raftdjango.web.downloads import ASGIDownload
from raftdjango.web.preloading import restarting_at_first_thread
from raftdjango.web.uvicorn_worker import Worker
from raftdjango.web.visitors import Balancers, is_https, remote_address, server_address

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from multiprocessing.process import BaseProcess

logger = logging.getLogger("uvicorn.error")

SYSTEMD_SOCKET_FD = 3
STARTUP_FAILED = 3
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
POLL_INTERVAL_S = 0.1
KEEP_ALIVE_S = 16 * 60
"""A load balancer must close an idle connection first, or it may send a request just as this server
closes that connection. Most wait a minute, Google Cloud waits 10 minutes, and Cloudflare waits 15.
An idle connection has no thread, and a stopping worker closes it at once."""

PLAIN_SCHEMES = {"http": "http", "websocket": "ws"}
SECURE_SCHEMES = {"http": "https", "websocket": "wss"}


class Supervisor:
    """Keeps a number of worker processes running until it receives a stop signal."""

    def __init__(
        self, load: Callable[[], uvicorn.Config], listener: socket.socket, timeout_s: int
    ) -> None:
        self._load = load
        self._listener = listener
        self._timeout_s = timeout_s
        self._processes: list[BaseProcess] = []
        self._exit_status: int | None = None

    def run(self, workers: int, graceful_timeout_s: int) -> int:
        """Run the workers, and return the server's exit status."""
        for number in STOP_SIGNALS:
            signal.signal(number, self._request_stop)
        try:
            while self._exit_status is None:
                while len(self._processes) < workers:
                    self._start_worker()
                time.sleep(POLL_INTERVAL_S)
                self._remove_exited_workers()
        finally:
            self._stop_workers(graceful_timeout_s)
        return self._exit_status

    def _request_stop(self, *_: object) -> None:
        self._exit_status = 0

    def _start_worker(self) -> None:
        process = multiprocessing.get_context("fork").Process(target=self._serve)
        # The child would lose a signal that arrived before it has installed its own handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
        process.start()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        self._processes.append(process)

    def _serve(self) -> None:
        # Until the worker has loaded the application, it has no requests to finish.
        for number in STOP_SIGNALS:
            signal.signal(number, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        try:
            config = self._load()
        except (Exception, SystemExit):
            traceback.print_exc()
            os._exit(STARTUP_FAILED)  # A normal exit would wait for the application's threads.
        # Collecting the preloaded project's objects would copy their pages, and pause all views.
        gc.freeze()
        use_one_arena()
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        worker = Worker(config, self._listener, self._timeout_s)

        def stop(*_: object) -> None:
            worker.should_exit = True

        for number in STOP_SIGNALS:
            signal.signal(number, stop)
        try:
            worker.run()
        except Exception:
            logger.exception("The worker failed.")
        if not worker.started:
            sys.exit(STARTUP_FAILED)

    def _remove_exited_workers(self) -> None:
        for process in [process for process in self._processes if not process.is_alive()]:
            self._processes.remove(process)
            if process.exitcode == STARTUP_FAILED:
                logger.error("The application failed to start. Fix the error that is shown above.")
                self._exit_status = STARTUP_FAILED
            elif self._exit_status is None:
                logger.error("Worker %s exited with status %s.", process.pid, process.exitcode)

    def _stop_workers(self, timeout_s: int) -> None:
        self._listener.close()
        deadline = time.monotonic() + timeout_s
        for process in self._processes:
            process.terminate()
        for process in self._processes:
            process.join(max(0, deadline - time.monotonic()))
            if process.is_alive():
                logger.warning("Worker %s is killed with unfinished requests.", process.pid)
                process.kill()
                process.join()


def _load(name: str, *, is_behind_proxy: bool) -> uvicorn.Config:
    application: Callable[..., Any] = GatedApplication(import_string(name))
    if is_behind_proxy:
        application = ProxiedApplication(application)
    # uvicorn's own logging configuration would close the handlers that Django has just created.
    config = uvicorn.Config(
        application,
        proxy_headers=not is_behind_proxy,
        timeout_keep_alive=KEEP_ALIVE_S,
        access_log=False,
        log_config=None,
    )
    config.load()
    return config


def main() -> int:
    """Run the server that the command line describes, and return its exit status."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("application", help="the value of ASGI_APPLICATION")
    parser.add_argument("--workers", required=True, help="a number of processes, or 'auto'")
    parser.add_argument("--max-workers", type=int, default=PROCESSES_MAX, help="limits 'auto'")
    parser.add_argument(
        "--timeout", type=int, required=True, help="seconds for which a worker may hang"
    )
    parser.add_argument(
        "--graceful-timeout", type=int, required=True, help="seconds that a stop may take"
    )
    parser.add_argument("--port", type=int, help="listen here instead of on systemd's socket")
    parser.add_argument("--no-preload", action="store_true", help="load in each worker")
    options = parser.parse_args()
    pin = f"=={uvicorn.__version__}"
    if minimums.is_broken("uvicorn", pin):
        logger.error("%s", minimums.explain("uvicorn", pin))
        return STARTUP_FAILED

    load = cache(partial(_load, options.application, is_behind_proxy=options.port is None))
    if not options.no_preload:
        with restarting_at_first_thread([*sys.orig_argv, "--no-preload"]):
            load()
    if options.port is None:
        listener = socket.socket(fileno=SYSTEMD_SOCKET_FD)
        listener.set_inheritable(False)
    else:
        listener = socket.create_server(("0.0.0.0", options.port), backlog=2048)  # noqa: S104
    listener.setblocking(False)  # noqa: FBT003
    if options.workers == AUTO:
        freeze_heap()
        workers = local_size().web_workers(options.max_workers)
    else:
        workers = int(options.workers)
    supervisor = Supervisor(load, listener, options.timeout)
    return supervisor.run(workers, options.graceful_timeout)


class ProxiedApplication:
    """Wraps an ASGI application that is served behind the proxy."""

    def __init__(self, application: Callable[..., Any]) -> None:
        self._application = guarantee_single_callable(application)  # type: ignore[no-untyped-call]
        self._balancers = Balancers()
        self._budget = full_disk.create_budget()

    async def __call__(self, scope: dict[str, Any], receive: Any, send: Any) -> None:
        """Call the application with a scope that describes the visitor's connection."""
        if scope["type"] in PLAIN_SCHEMES:
            peer, _ = scope.get("client") or ("", 0)
            remote = remote_address(peer, _header(scope, b"x-raftdjango-remote"))
            address = self._balancers.visitor_address(
                remote, lambda name: _header(scope, name.encode())
            )
            is_secure = is_https(_header(scope, b"x-forwarded-proto"))
            schemes = SECURE_SCHEMES if is_secure else PLAIN_SCHEMES
            scope = {
                **scope,
                "client": (address, 0),
                "scheme": schemes[scope["type"]],
                "server": server_address(_header(scope, b"host"), is_secure=is_secure),
            }
        if scope["type"] == "http":
            try:
                streaming = _header(scope, b"x-raftdjango-streaming")
                download = ASGIDownload(scope["method"], scope["path"], send, streaming)
                length = _header(scope, b"content-length")
                with self._budgeting(address, length), closing(download):
                    await self._application(scope, receive, download.send)
            except BodyTooLarge as error:
                await _respond(send, 413, str(error).encode())
            except DiskFull as error:
                full_disk.log_rejection(scope["path"], error)
                await _respond(send, 507, full_disk.BODY)
        else:
            await self._application(scope, receive, send)

    @contextmanager
    def _budgeting(self, address: str, content_length: str) -> Iterator[None]:
        """Charge the request's body to the visitor, if Django's handler stores that body."""

        def create_body() -> BudgetedBody:
            body = BudgetedBody(self._budget, address, content_length)
            # Some versions of Django leave the body open after an error.
            return cleanup.enter_context(closing(body))

        with ExitStack() as cleanup:
            cleanup.callback(body_factory.reset, body_factory.set(create_body))
            yield


async def _respond(send: Any, status: int, body: bytes) -> None:
    headers = [(b"content-type", b"text/plain")]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})


def _header(scope: dict[str, Any], name: bytes) -> str:
    return b",".join(value for key, value in scope["headers"] if key == name).decode("latin-1")


if __name__ == "__main__":
    sys.exit(main())
