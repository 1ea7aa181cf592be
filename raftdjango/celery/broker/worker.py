"""Integration with Celery workers: installs the gate, posts events and flushes writes on exit."""

from __future__ import annotations

import logging
import os
import time
from multiprocessing.util import Finalize
from typing import TYPE_CHECKING, Any

from celery import bootsteps, current_task
from celery.exceptions import SoftTimeLimitExceeded
from celery.signals import task_postrun, worker_init, worker_process_init
from django.db import Error

from raftdjango.celery.broker import broker_alias

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.celery.broker.holder import Holder
    from raftdjango.celery.models import Notice

logger = logging.getLogger("raftdjango.celery")

SHUTDOWN_TIMEOUT_S = 5.0
"""How long an exiting worker tries to requeue its messages.

After this timeout, other workers requeue the messages once the lease is no longer renewed.
"""
PRESENCE_EVENTS = frozenset({"worker.online", "worker.heartbeat", "worker.offline"})


class WorkerProcessState:
    """Process-wide state that the transport depends on."""

    is_worker = False
    """Whether this is a worker or pool process. If so, failed writes are retried indefinitely."""
    step: GateStep | None = None


class GateStep(bootsteps.StartStopStep):  # type: ignore[misc]
    """A consumer bootstep that routes task requests through the gate.

    Celery starts this step only once, because a worker never reconnects to this broker.
    """

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        self._consumer = consumer
        self._pid = os.getpid()
        self._holder: Holder | None = None
        self._submit = consumer.on_task_request
        consumer.on_task_request = self._on_request
        # Celery's default handler would acknowledge an undecodable message and thereby lose it.
        consumer.on_decode_error = _raise_decode_error
        WorkerProcessState.step = self

    def start(self, consumer: Any) -> None:
        """Attach a gate to the task consumer's channel."""
        from raftdjango.celery.broker.gate import TaskGate
        from raftdjango.celery.broker.leases import MISSED_RENEWALS_MAX, RENEWAL_TIMEOUT_S

        if consumer.pool.is_green:
            logger.warning(
                "This worker uses gevent or eventlet, so it cannot renew its lease while a task "
                "blocks the process, for example in a C library or a long computation. If the "
                "process is blocked for %g seconds, other workers take over its tasks, so running "
                "tasks that use acks_late may run twice. Use --pool=prefork for tasks that block.",
                RENEWAL_TIMEOUT_S * MISSED_RENEWALS_MAX,
            )
        holder = consumer.task_consumer.channel.holder
        self._holder = holder
        holder.gate = TaskGate(
            holder, consumer.pool, consumer.app.tasks, self._submit, self._has_crashed
        )
        # Don't flush the pool at shutdown, because flushing would discard any task that a pool
        # process has received but not yet confirmed.
        consumer.pool.flush = None
        # Unlike atexit handlers, `Finalize` callbacks don't run in forked child processes.
        Finalize(None, _flush_on_exit, (holder,), exitpriority=1)

    def _has_crashed(self) -> bool:
        return bool(self._consumer.controller.exitcode)

    def _on_request(self, request: Any) -> None:
        message = request.message
        if message.held is None:  # Broadcast tasks have no queue row, so they bypass the gate.
            self._submit(request)
        else:
            message.channel.holder.gate.add(message.held, request)

    def intercept_notice(self, notice: Notice, post: Callable[[], None]) -> bool:
        """Handle a notice sent by the worker's main process. Return False in any other process.

        The worker's event loop must not block on a commit, so the notice is passed to the holder's
        thread if that thread is running.
        """
        if os.getpid() != self._pid:
            return False
        if notice.routing_key in PRESENCE_EVENTS:
            groups = getattr(self._consumer.event_dispatcher, "groups", None)
            if groups and "task" not in groups:
                return True  # Celery sends presence events even if events are off. Drop them.
        holder = self._holder
        if holder is not None and not holder.is_closed:
            holder.notices.append(notice)
            holder.notify()
        else:
            try:
                post()
            except Error as error:  # An outage must not prevent the worker's startup or shutdown.
                logger.warning("Could not broadcast this worker's status: %s", error)
        return True


def _raise_decode_error(message: Any, error: Exception) -> None:
    raise error


def _flush_on_exit(holder: Holder) -> None:
    """Wait for the holder's final writes.

    Except in a cold shutdown, keep waiting past the timeout while acknowledgments are pending,
    because an unacknowledged task would run again.
    """
    from celery.worker import state

    deadline = time.monotonic() + SHUTDOWN_TIMEOUT_S
    holder.close()
    while not holder.join(0.05):
        if time.monotonic() < deadline:
            continue
        if not holder.has_pending_acks() or state.should_terminate is not None:
            return


def defer_until_task_ends(headers: dict[str, Any], put: Callable[[], None]) -> bool:
    """Defer `put` if the message retries or replaces the current task. Return True if deferred.

    Celery raises an exception right after sending such a message. The exception rolls back the
    task's `atomic()` block, which would discard the message.
    """
    request = getattr(current_task, "request", None)
    if request is None or request.is_eager or request.called_directly:
        return False
    is_retry = headers.get("id") == request.id
    if is_retry or _replacement_depth(headers) > _replacement_depth(request):
        vars(request).setdefault("_raft_deferred", []).append(put)
        return True
    return False


def _replacement_depth(headers_or_request: Any) -> int:
    return headers_or_request.get("replaced_task_nesting") or 0


@task_postrun.connect
def put_deferred(task: Any, **kwargs: Any) -> None:
    """Write the task's deferred messages. This runs before a late acknowledgment is sent."""
    for put in vars(task.request).pop("_raft_deferred", ()):
        try:
            put()
        except SoftTimeLimitExceeded:
            # Try again. Celery would only log the error and acknowledge the task, and the message
            # would be lost.
            put()


@worker_init.connect
def prepare_worker(sender: Any, **kwargs: Any) -> None:
    """Install the bootstep if the worker uses this broker."""
    if broker_alias(sender.app.conf.broker_read_url) is not None:
        WorkerProcessState.is_worker = True
        sender.app.steps["consumer"].add(GateStep)


@worker_process_init.connect
def prepare_pool_process(**kwargs: Any) -> None:
    """Mark a pool process as a worker. Spawned processes don't inherit the flag from the parent."""
    WorkerProcessState.is_worker = True
