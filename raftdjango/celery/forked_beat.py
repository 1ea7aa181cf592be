"""Fork `celery beat` from a worker of `raftdjango run`, so that both share one loaded project.

The fork happens after the worker has imported the tasks, and before it sends its first signal to
the project's receivers. The child therefore has no connections, pool or settings of a worker, and
runs the same code as the `celery beat` command. The worker forks only once. If that is unsafe, or
if the child exits, the supervisor starts a scheduler instead (see `hosting/container/beat.py`).

A thread would save a little more memory, but the worker forks task processes at any time. Each fork
would have to wait until the scheduler had left SQLite and the broker's client. RabbitMQ can block a
publisher until the workers have emptied its queues, so that wait could last forever.

Celery's own `--beat` option forks later, never notices that its child has died, and keeps
scheduling until the worker's last task has finished.
"""

from __future__ import annotations

import os
import signal
import threading
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import billiard  # type: ignore[import-untyped]
from celery import concurrency, signals
from kombu.utils.compat import detect_environment

from raftdjango.hosting.container.beat import BEAT, request_service
from raftdjango.hosting.container.supervisor import describe_exit, log
from raftdjango.utils.allocator import freeze_heap

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery import Celery

STOP_TIMEOUT_S = 30.0
"""How long an exiting worker waits for its scheduler to release the lock."""


@contextmanager
def forking_beat() -> Iterator[None]:
    """Run a scheduler beside the worker that this process runs within the block."""
    beat = ForkedBeat()
    worker_pid = os.getpid()
    signals.celeryd_init.connect(beat.start)
    # The worker's tasks may take hours to finish, and its code may be outdated by then.
    signals.worker_shutting_down.connect(beat.stop)
    try:
        yield
    finally:
        if os.getpid() == worker_pid:  # A task may have forked a process that is exiting.
            beat.close()


class ForkedBeat:
    """The scheduler's process, and the worker's thread that waits for it to exit."""

    def __init__(self) -> None:
        self._process: Any = None
        self._watcher = threading.Thread(target=self._watch, name="raftdjango-beat", daemon=True)
        self._is_stopping = False
        self._is_worker_exiting = False

    def start(self, instance: Any, **kwargs: Any) -> None:
        """Fork the scheduler, or else ask the supervisor for one."""
        try:
            if _can_fork(instance.app):
                self._fork(instance.app)
        finally:
            # Celery only logs a receiver's exception, and then starts the worker anyway.
            if self._watcher.ident is None:
                request_service()

    def _fork(self, app: Celery) -> None:
        _close_connections()
        freeze_heap()
        # Unlike `os.fork()`, billiard makes the child discard Celery's connection pools.
        self._process = billiard.get_context("fork").Process(target=_run, args=[app], name="Beat")
        self._process.start()
        log(f"Starting {BEAT} as process {self._process.pid}, which shares the worker's memory.")
        self._watcher.start()

    def _watch(self) -> None:
        self._process.join()
        if not self._is_stopping:
            log(f"{BEAT} {describe_exit(self._process.exitcode)}, and will be started again.")
        # Even after a stop signal, the site may need a scheduler until this worker has exited.
        if not self._is_worker_exiting:
            request_service()

    def stop(self, **kwargs: Any) -> None:
        """Tell the scheduler to release its lock and exit. This may run in a signal handler."""
        # A second signal would interrupt the release of the lock.
        if self._watcher.is_alive() and not self._is_stopping:
            self._is_stopping = True
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, signal.SIGTERM)

    def close(self) -> None:
        """Wait for the scheduler, because the supervisor kills it once the worker has exited."""
        self._is_worker_exiting = True
        self.stop()
        if self._watcher.is_alive():
            self._watcher.join(STOP_TIMEOUT_S)


def _can_fork(app: Celery) -> bool:
    """Return whether a forked scheduler would behave like a newly started `celery beat`."""
    if concurrency.get_implementation(app.conf.worker_pool).is_green:
        return False
    # The child would have none of the project's threads, such as one that writes its log, but it
    # would inherit the locks that they hold.
    is_patched = detect_environment() != "default"  # type: ignore[no-untyped-call]
    return not is_patched and threading.active_count() == 1


def _close_connections() -> None:
    """Close the connections that the project opened while it was loading."""
    # These modules create thread-local storage, so they must not be imported before a project that
    # uses gevent has patched the standard library.
    from django.core.cache import close_caches
    from django.db import connections

    connections.close_all()
    close_caches()


def _run(app: Celery) -> None:
    app.Beat(loglevel="INFO").run()
