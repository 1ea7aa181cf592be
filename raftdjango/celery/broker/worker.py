"""Fits the broker into a Celery worker: the gate, the worker's events, and its last writes."""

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

LAST_WRITE_S = 5.0
"""How long a worker that ends tries to give messages back. After that, its lease does it."""
PRESENCE = frozenset({"worker.online", "worker.heartbeat", "worker.offline"})


class ThisProcess:
    """What the transport needs to know about the process that it runs in."""

    is_worker = False
    """Whether this is a worker or a process of its pool. These wait for the cluster for ever."""
    step: Step | None = None


class Step(bootsteps.StartStopStep):  # type: ignore[misc]
    """A step of the worker's consumer. Celery starts it once, since it never reconnects."""

    requires = ("celery.worker.consumer.tasks:Tasks",)

    def __init__(self, consumer: Any, **kwargs: Any) -> None:
        super().__init__(consumer, **kwargs)
        self._consumer, self._pid = consumer, os.getpid()
        self._holder: Holder | None = None
        self._run, consumer.on_task_request = consumer.on_task_request, self._on_request
        consumer.on_decode_error = _raise  # Celery would acknowledge the message, and so lose it.
        ThisProcess.step = self

    def start(self, consumer: Any) -> None:
        """Give the channel of the tasks a gate."""
        from raftdjango.celery.broker.gate import Gate
        from raftdjango.celery.broker.leases import MISSED_MAX, MISSED_S

        if consumer.pool.is_green:
            logger.warning(
                "This worker uses gevent or eventlet, so it cannot renew its lease while a task "
                "blocks the process, for example in a C library or a long computation. After %g "
                "seconds of that, other workers take over its tasks, which may then run twice. "
                "Run such tasks with --pool=prefork.",
                MISSED_S * MISSED_MAX,
            )
        self._holder = holder = consumer.task_consumer.channel.holder
        holder.gate = Gate(holder, consumer.pool, self._run, self._has_crashed)
        # The flush at a shutdown forgets a task that a process has got, but not confirmed yet.
        consumer.pool.flush = None
        Finalize(None, _finish, (holder,), exitpriority=1)  # At this process's exit, not a child's.

    def _has_crashed(self) -> bool:
        return bool(self._consumer.controller.exitcode)

    def _on_request(self, request: Any) -> None:
        message = request.message
        if message.held is None:  # A broadcast task has no row.
            self._run(request)
        else:
            message.channel.holder.gate.add(message.held, request)

    def takes_over(self, notice: Notice, post: Callable[[], None]) -> bool:
        """Drop a notice, or leave it to the holder. The worker's loop must not wait for a commit."""
        if os.getpid() != self._pid:
            return False
        if notice.routing_key in PRESENCE:
            groups = getattr(self._consumer.event_dispatcher, "groups", None)
            if groups and "task" not in groups:
                return True  # Celery sends these even while events are off.
        if (holder := self._holder) is not None and not holder.is_closed:
            holder.notices.append(notice)
            holder.hurry()
        else:  # An outage must keep the worker neither from starting nor from ending.
            try:
                post()
            except Error as error:
                logger.warning("This worker cannot tell the others about itself: %s", error)
        return True


def _raise(message: Any, error: Exception) -> None:
    raise error


def _finish(holder: Holder) -> None:
    """Wait for the last writes. Without its acknowledgement, a task would run again."""
    from celery.worker import state

    deadline = time.monotonic() + LAST_WRITE_S
    holder.close()
    while not holder.join(0.05) and (
        time.monotonic() < deadline or (holder.owes() and state.should_terminate is None)
    ):
        pass


def defers(headers: dict[str, Any], put: Callable[[], None]) -> bool:
    """Put off a retry or a replacement of the running task until that task has ended.

    Celery sends these and then raises an exception, which rolls back the task's `atomic()`.
    """
    request = getattr(current_task, "request", None)
    if request is None or request.is_eager or request.called_directly:
        return False
    nesting = "replaced_task_nesting"
    if headers.get("id") == request.id or (headers.get(nesting) or 0) > (request.get(nesting) or 0):
        vars(request).setdefault("_raft_deferred", []).append(put)
        return True
    return False


@task_postrun.connect
def put_deferred(task: Any, **kwargs: Any) -> None:
    """Write what `defers` has put off. A late acknowledgement comes after this."""
    for put in vars(task.request).pop("_raft_deferred", ()):
        try:
            put()
        except SoftTimeLimitExceeded:  # Celery would only log it, and acknowledge the task.
            put()


@worker_init.connect
def prepare_worker(sender: Any, **kwargs: Any) -> None:
    """Add the step to a worker of this broker."""
    if broker_alias(sender.app.conf.broker_read_url) is not None:
        ThisProcess.is_worker = True
        sender.app.steps["consumer"].add(Step)


@worker_process_init.connect
def prepare_pool_process(**kwargs: Any) -> None:
    """A process that is spawned, and not forked, has not seen `prepare_worker`."""
    ThisProcess.is_worker = True
