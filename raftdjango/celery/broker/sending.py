"""Writes a sender's messages: patiently in a worker, and those of one canvas together.

Celery publishes the tasks of a group one by one, so a failure would leave some of them queued. A
`Batch` collects them in memory and then writes them in one transaction. The write lock is therefore
not held while Celery serializes the tasks, or while the caller's generator produces them.

Two kinds of group need several transactions. One is too large for a single transaction. The other
comes from a generator that blocks: Celery promises to start its first tasks meanwhile.
"""

from __future__ import annotations

import logging
import time
from collections import UserList
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import Error, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.broker import broker_alias, queues
from raftdjango.celery.broker.worker import ThisProcess
from raftdjango.celery.event_loops import outside_event_loop
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.celery.models import QueuedTask

logger = logging.getLogger("raftdjango.celery")

ERROR_PAUSE_S = 0.5
RESOLVE_S = 3600.0
BLOCKED_S = 1.0
"""If a generator takes this long to produce one task, its group is sent task by task."""
ROW_BYTES = 1000
"""A generous estimate of what a row adds to a transaction, apart from its payload."""


def write_patiently(using: str, write: Callable[[], None]) -> None:
    """In a worker, wait for the cluster: Celery drops a retry or a chain that it cannot send."""
    if not ThisProcess.is_worker or connections[using].in_atomic_block:
        write()
        return
    while True:
        try:
            write()
        except (ClusterUnavailable, CommitUncertain) as error:
            logger.warning("This worker cannot send a message, and waits: %s", error)
            if isinstance(error, CommitUncertain) and _was_written(using, error):
                return
            time.sleep(ERROR_PAUSE_S)
        else:
            return


def _was_written(using: str, error: CommitUncertain) -> bool:
    """Wait for the outcome. If the cluster has forgotten it, twice is better than never."""
    while True:
        with suppress(Error):
            replication_of(connections[using]).refresh()
            if (outcome := error.resolve(RESOLVE_S)) is None:
                replication_of(connections[using]).refresh()  # No new outage, then.
            return bool(outcome)
        time.sleep(ERROR_PAUSE_S)


class Row(NamedTuple):
    """A row that a batch has yet to write."""

    write: Callable[[], None]
    """Writes this row on its own."""
    size: int
    task: QueuedTask | None = None
    """The row itself, if it can be inserted in bulk with the other tasks."""


class Batch:
    """The rows of one canvas, until they are written."""

    def __init__(self, using: str) -> None:
        self.using = using
        self.after_commit: list[Callable[[], None]] = []
        """What must follow the rows, such as the events that report the tasks as sent."""
        self.tasks_written = 0
        self._rows: list[Row] = []
        self.is_streaming = False
        """Whether each task is written as soon as it is added."""
        self.is_closed = False
        """Whether its block has ended. A copied context, as of an asyncio task, can outlive it."""

    def add_task(self, queue: str, message: dict[str, Any]) -> None:
        """Add one of kombu's messages."""
        task = queues.build(queue, message)
        put = partial(queues.put, self.using, queue, message)
        self._rows.append(Row(put, len(task.payload) + ROW_BYTES, task))
        if self.is_streaming:
            self.flush()

    def add_write(self, write: Callable[[], None], payload_bytes: int) -> None:
        """Have `write` called in the batch's transaction."""
        self._rows.append(Row(write, payload_bytes + ROW_BYTES))

    @outside_event_loop
    def flush(self) -> None:
        """Write the rows that have been collected."""
        transactions = self._split()
        callbacks = self.after_commit
        self._rows = []
        self.after_commit = []
        for rows in transactions:
            write_patiently(self.using, partial(self._write_rows, rows))
            self.tasks_written += sum(row.task is not None for row in rows)
        for callback in callbacks:
            callback()

    def _split(self) -> list[list[Row]]:
        """Divide the rows among as few transactions as the size limit allows."""
        limit = replication_of(connections[self.using]).client.transaction_bytes_max
        if any(row.size - ROW_BYTES > limit for row in self._rows):
            return [self._rows]  # That row can never be written, so the others must not be either.
        transactions: list[list[Row]] = []
        room = 0
        for row in self._rows:
            if row.size > room:
                transactions.append([])
                room = limit
            transactions[-1].append(row)
            room -= row.size
        return transactions

    def _write_rows(self, rows: list[Row]) -> None:
        @atomic_retry(using=self.using, exclusive_after=0)
        def write_all() -> None:
            for row in rows:
                if row.task is None:
                    row.write()
            queues.put_all(self.using, [row.task for row in rows if row.task is not None])

        if len(rows) == 1:
            rows[0].write()  # A single row is written atomically anyway.
        else:
            write_all()


_batch: ContextVar[Batch | None] = ContextVar("raftdjango_celery_batch", default=None)


@contextmanager
def _collecting(batch: Batch | None) -> Iterator[None]:
    token = _batch.set(batch)
    try:
        yield
    finally:
        _batch.reset(token)


def _is_in_transaction(using: str) -> bool:
    connection = connections[using]
    is_manual = connection.connection is not None and not connection.autocommit
    return connection.in_atomic_block or is_manual


def current_batch(using: str) -> Batch | None:
    """Return the batch that collects the caller's writes to this database, if there is one."""
    batch = _batch.get()
    if batch is None or batch.is_closed or batch.using != using or _is_in_transaction(using):
        return None
    return batch


@contextmanager
def together(using: str | None) -> Iterator[Batch | None]:
    """Write the messages that the block sends when it ends, or none of them if it raises.

    Inside a transaction of that database there is no batch, since they commit together anyway.
    """
    if using is None or _is_in_transaction(using):
        yield None
        return
    if (outer := current_batch(using)) is not None:
        yield outer
        return
    batch = Batch(using)
    try:
        with _collecting(batch):
            yield batch
        batch.flush()
    except (ClusterUnavailable, CommitUncertain) as error:
        if not batch.tasks_written:
            raise
        raise CommitUncertain(
            f"The first {batch.tasks_written} tasks of the group were queued, but the cluster "
            "failed before the rest were confirmed. If you send the group again, those tasks will "
            "run twice."
        ) from error
    finally:
        batch.is_closed = True


def _broker_of(canvas: Any) -> str | None:
    conf = canvas.app.conf
    if conf.task_always_eager or not conf.broker_write_url:
        return None
    return broker_alias(conf.broker_write_url)


class WatchedTasks:
    """Stands in for the tasks that a group takes from a generator, and notices if that blocks."""

    def __init__(self, tasks: Any, batch: Batch) -> None:
        self._tasks = tasks
        self._batch = batch

    def __bool__(self) -> bool:
        return bool(self._tasks)

    def __getitem__(self, index: int) -> Any:
        return self._tasks[index]

    def __iter__(self) -> Iterator[Any]:
        remaining = iter(self._tasks)
        while True:
            began = time.monotonic()
            with _collecting(None):  # What the generator sends itself is not part of the group.
                task = next(remaining, None)
            if task is None:
                return
            if time.monotonic() - began >= BLOCKED_S:
                self._batch.is_streaming = True
                self._batch.flush()
            yield task


def _is_lazy(tasks: Any) -> bool:
    """Celery wraps a generator in a subclass of `UserList`, which remembers what it has read."""
    return isinstance(tasks, UserList)


@contextmanager
def _canvas_batch(canvas: Any) -> Iterator[Batch | None]:
    """Begin the batch of a group or chord. Celery reads a generator's first tasks in advance."""
    tasks = getattr(canvas.tasks, "tasks", canvas.tasks)  # A chord's header may be a group.
    began = time.monotonic()
    has_blocked = _is_lazy(tasks) and bool(tasks) and time.monotonic() - began >= BLOCKED_S
    with together(_broker_of(canvas)) as batch:
        if batch is not None and has_blocked:
            batch.is_streaming = True
        yield batch


def batch_group(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `group.apply_async()`, which also sends chunks and the header of a chord."""

    @wraps(apply_async)
    def send(group: Any, /, *args: Any, **kwargs: Any) -> Any:
        tasks = group.tasks
        with _canvas_batch(group) as batch:
            if batch is None or not _is_lazy(tasks) or not tasks:
                return apply_async(group, *args, **kwargs)
            group.tasks = WatchedTasks(tasks, batch)
            try:
                return apply_async(group, *args, **kwargs)
            finally:
                group.tasks = tasks

    return send


def batch_chord(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `chord.apply_async()`, so that what waits for the header is written together with it."""

    @wraps(apply_async)
    def send(chord: Any, /, *args: Any, **kwargs: Any) -> Any:
        with _canvas_batch(chord):
            return apply_async(chord, *args, **kwargs)

    return send
