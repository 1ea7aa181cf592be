"""Sends the outbox from a thread, so that a broker that blocks does not stop the scheduler.

RabbitMQ blocks publishers while it lacks disk or memory, and takes their messages afterwards. A
timeout would therefore queue a task once for each attempt, and so would each scheduler that took
over. So the one attempt waits, while its scheduler keeps the lock and goes on writing due tasks.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from concurrent.futures import Future, wait
from queue import SimpleQueue
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.celery.outbox import Delivery
from raftdjango.conf import replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Callable

    from celery import Celery
    from celery.canvas import Signature

    from raftdjango.celery.changes import ChangeTask
    from raftdjango.celery.models import Message

    Batch = list[Message | ChangeTask]

logger = logging.getLogger("raftdjango.celery")

BLOCKED_S = 5.0
"""After this long without an answer of the broker, the scheduler warns."""
KEEPALIVE = {"TCP_KEEPIDLE": 5, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 2, "TCP_USER_TIMEOUT": 15_000}
"""With these options of TCP, a connection to a machine that has vanished fails in 15 seconds."""


def set_transport_defaults(app: Celery) -> None:
    """Set the options of the broker that the outbox relies on, unless the project has set them."""
    # The options are changed in place, because a `CELERY_` setting would hide an assignment.
    options = app.conf.broker_transport_options
    driver = app.connection_for_write().transport.driver_type
    if driver == "amqp":
        # Without confirmation a task would leave the outbox before RabbitMQ has it on disk.
        options.setdefault("confirm_publish", True)
    elif driver == "redis":
        # RabbitMQ's client has such options by default.
        known = {getattr(socket, name): n for name, n in KEEPALIVE.items() if hasattr(socket, name)}
        options.setdefault("socket_keepalive", True)
        options.setdefault("socket_keepalive_options", known)
        options.setdefault("socket_connect_timeout", BLOCKED_S)


class Sender:
    """Publishes one batch at a time in its thread. Only the caller's thread writes the outbox."""

    def __init__(self, using: str, app: Celery, apply: Callable[[Signature], None]) -> None:
        self._app = app
        self._delivery = Delivery(using, app, changes_of=replicated_aliases())
        self._delivery.apply = apply
        self._batches: SimpleQueue[tuple[Batch, Future[None]] | None] | None = None
        self._batch: Future[None] | None = None
        self._answered_at = 0.0
        self._failing_since: float | None = None
        self._is_blocked = self._has_warned = False

    def deliver(self, *, until: float, wait_until: float) -> int:
        """Go on with the batch or begin the next one, and return how many tasks were sent.

        No task is begun after `until`, and this returns by `wait_until`. Both are times of
        `time.monotonic()`.
        """
        sent = 0
        if self._batch is None:
            sent += self.record()
            if not (messages := self._delivery.next_batch()):
                self._failing_since = None
                return sent
            self._delivery.until = until
            self._batch = self._begin(messages)
        elif not self._is_blocked:
            self._delivery.until = until
        wait([self._batch], timeout=0 if self._is_blocked else wait_until - time.monotonic())
        is_done = self._batch.done()
        if sent := sent + self.record():
            self._answered_at = time.monotonic()
        if is_done:
            batch, self._batch, self._is_blocked = self._batch, None, False
            self._report(batch.exception(), sent)
        elif not self._is_blocked and time.monotonic() - self._answered_at >= BLOCKED_S:
            # The rest of the batch is read anew afterwards: an operator may cancel tasks meanwhile.
            self._delivery.until, self._is_blocked = 0.0, True
            self._warn(
                f"Celery's broker or result backend has not answered for {BLOCKED_S:g} seconds. "
                "RabbitMQ does that while it lacks disk space or memory; see its log"
            )
        return sent

    def record(self) -> int:
        """Delete the rows of the tasks that were sent meanwhile, and return their number."""
        return self._delivery.record()

    def failing_s(self) -> float:
        """Return for how long all attempts have failed, or 0 while one is under way."""
        if self._failing_since is None or self._batch is not None:
            return 0.0
        return time.monotonic() - self._failing_since

    def stop(self, wait_s: float = 0.0) -> None:
        """Begin no further task of the batch, and wait for the one that is under way."""
        self._delivery.until, self._failing_since = 0.0, None
        if self._batch is not None:
            self._is_blocked = True
            wait([self._batch], timeout=wait_s)

    def close(self) -> None:
        """Let the thread end."""
        if self._batches is not None:
            self._batches.put(None)
            self._batches = None

    def _begin(self, messages: Batch) -> Future[None]:
        if self._batches is None:
            self._batches = SimpleQueue()
            # One lasting thread, since Celery keeps a result backend for each. An executor's thread
            # would keep the process from exiting while the broker blocks.
            threading.Thread(
                target=self._run, args=[self._batches], name="raftdjango-outbox", daemon=True
            ).start()
        self._answered_at = time.monotonic()
        future: Future[None] = Future()
        self._batches.put((messages, future))
        return future

    def _run(self, batches: SimpleQueue[tuple[Batch, Future[None]] | None]) -> None:
        self._app.set_current()
        for messages, future in iter(batches.get, None):
            try:
                try:
                    self._delivery.publish(messages)
                finally:
                    connections.close_all()
            except Exception as error:
                future.set_exception(error)
            else:
                future.set_result(None)

    def _report(self, error: BaseException | None, sent: int) -> None:
        if error is None or sent:
            self._failing_since = None
        if error is not None:
            self._failing_since = self._failing_since or time.monotonic()
            self._warn(f"Celery's broker cannot be reached, or refuses the connection: {error!r}")
        elif sent and self._has_warned:
            self._has_warned = False
            logger.warning("Celery's broker is back.")

    def _warn(self, reason: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            logger.warning("%s. Tasks wait in the outbox, and are sent once it is back.", reason)
