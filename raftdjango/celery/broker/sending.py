"""Writes outgoing messages, using one transaction per canvas and retrying failures in workers.

Celery publishes the tasks of a group one by one, so a failure could leave only some of them queued.
A `Batch` collects the tasks in memory and then writes them in one transaction. This way, the write
lock is not held while Celery serializes the tasks or while the caller's generator produces them.

A group needs more than one transaction in two cases: if it is too large for a single transaction,
or if its tasks come from a generator that blocks. In the latter case, Celery guarantees that the
first tasks start while the generator is still blocked.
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
from raftdjango.celery.broker.worker import WorkerProcessState
from raftdjango.celery.event_loops import outside_event_loop
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.celery.models import QueuedTask

logger = logging.getLogger("raftdjango.celery")

RETRY_DELAY_S = 0.5
RESOLVE_TIMEOUT_S = 3600.0
"""Timeout for determining the outcome of an uncertain commit."""
STREAMING_THRESHOLD_S = 1.0
"""If a generator takes this long to produce a task, the group's tasks are sent one at a time."""
ROW_OVERHEAD_BYTES = 1000
"""A generous estimate of the size that a row adds to a transaction, excluding its payload."""


def write_with_retry(using: str, write: Callable[[], None]) -> None:
    """Call `write`, retrying until the cluster is available if this process is a worker.

    Without this, Celery would drop a task retry or the rest of a chain if sending failed. A write
    inside a transaction is not retried.
    """
    if not WorkerProcessState.is_worker or connections[using].in_atomic_block:
        write()
        return
    while True:
        try:
            write()
        except (ClusterUnavailable, CommitUncertain) as error:
            logger.warning(
                "This worker cannot send a message and is waiting for the cluster: %s", error
            )
            if isinstance(error, CommitUncertain) and _was_committed(using, error):
                return
            time.sleep(RETRY_DELAY_S)
        else:
            return


def _was_committed(using: str, error: CommitUncertain) -> bool:
    """Wait for the outcome of an uncertain commit, and return whether it succeeded.

    Return False if the cluster no longer knows the outcome, because sending a message twice is
    better than losing it.
    """
    while True:
        with suppress(Error):
            replication_of(connections[using]).refresh()
            outcome = error.resolve(RESOLVE_TIMEOUT_S)
            if outcome is None:
                # The outcome may be unknown because of another outage. In that case, `refresh()`
                # raises an error and the loop tries again.
                replication_of(connections[using]).refresh()
            return bool(outcome)
        time.sleep(RETRY_DELAY_S)


class PendingRow(NamedTuple):
    """A row that has been added to a batch but not written yet."""

    write: Callable[[], None]
    """A callable that writes this row individually."""
    size_bytes: int
    task: QueuedTask | None = None
    """The model instance, if the row can be bulk-inserted with the other tasks."""


class Batch:
    """Collects the rows of one canvas so that they can be written together."""

    def __init__(self, using: str) -> None:
        self.using = using
        self.after_commit: list[Callable[[], None]] = []
        """Callbacks to run after the rows are committed, for example to post task-sent events."""
        self.tasks_written = 0
        self._rows: list[PendingRow] = []
        self.is_streaming = False
        """Whether each task is written as soon as it is added."""
        self.is_closed = False
        """Whether the `batched()` block has exited.

        A copied context, such as that of an asyncio task, can still refer to the batch afterward.
        """

    def add_task(self, queue: str, message: dict[str, Any]) -> None:
        """Add a kombu message to the batch."""
        task = queues.build(queue, message)
        put = partial(queues.put, self.using, queue, message)
        self._rows.append(PendingRow(put, len(task.payload) + ROW_OVERHEAD_BYTES, task))
        if self.is_streaming:
            self.flush()

    def add_write(self, write: Callable[[], None], payload_bytes: int) -> None:
        """Schedule `write` to be called in the batch's transaction."""
        self._rows.append(PendingRow(write, payload_bytes + ROW_OVERHEAD_BYTES))

    @outside_event_loop
    def flush(self) -> None:
        """Write the collected rows, and then run the `after_commit` callbacks."""
        transactions = self._split_into_transactions()
        callbacks = self.after_commit
        self._rows = []
        self.after_commit = []
        for rows in transactions:
            write_with_retry(self.using, partial(self._write_rows, rows))
            self.tasks_written += sum(row.task is not None for row in rows)
        for callback in callbacks:
            callback()

    def _split_into_transactions(self) -> list[list[PendingRow]]:
        """Split the rows into as few transactions as the size limit allows."""
        limit = replication_of(connections[self.using]).client.transaction_bytes_max
        if any(row.size_bytes - ROW_OVERHEAD_BYTES > limit for row in self._rows):
            # An oversized row can never be written. Use a single transaction so that the batch
            # fails as a whole.
            return [self._rows]
        transactions: list[list[PendingRow]] = []
        free_bytes = 0
        for row in self._rows:
            if row.size_bytes > free_bytes:
                transactions.append([])
                free_bytes = limit
            transactions[-1].append(row)
            free_bytes -= row.size_bytes
        return transactions

    def _write_rows(self, rows: list[PendingRow]) -> None:
        @atomic_retry(using=self.using, exclusive_after=0)
        def write_all() -> None:
            for row in rows:
                if row.task is None:
                    row.write()
            queues.put_all(self.using, [row.task for row in rows if row.task is not None])

        if len(rows) == 1:
            rows[0].write()  # A single write is atomic without an explicit transaction.
        else:
            write_all()


_batch: ContextVar[Batch | None] = ContextVar("raftdjango_celery_batch", default=None)


@contextmanager
def _use_batch(batch: Batch | None) -> Iterator[None]:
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
    """Return the batch that is collecting writes to the given database, or None."""
    batch = _batch.get()
    if batch is None or batch.is_closed or batch.using != using or _is_in_transaction(using):
        return None
    return batch


@contextmanager
def batched(using: str | None) -> Iterator[Batch | None]:
    """Collect the messages sent in the block and write them on exit, unless the block raises.

    Yield None if `using` is None or if that database is in a transaction, in which case the
    messages are committed together anyway.
    """
    if using is None or _is_in_transaction(using):
        yield None
        return
    outer_batch = current_batch(using)
    if outer_batch is not None:
        yield outer_batch
        return
    batch = Batch(using)
    try:
        with _use_batch(batch):
            yield batch
        batch.flush()
    except (ClusterUnavailable, CommitUncertain) as error:
        if not batch.tasks_written:
            raise
        raise CommitUncertain(
            f"The first {batch.tasks_written} tasks of the group were queued, but the cluster "
            "became unavailable before the rest were confirmed. If you send the group again, the "
            "tasks that were already queued will run twice."
        ) from error
    finally:
        batch.is_closed = True


def _broker_alias_for(canvas: Any) -> str | None:
    conf = canvas.app.conf
    if conf.task_always_eager or not conf.broker_write_url:
        return None
    return broker_alias(conf.broker_write_url)


class WatchedTasks:
    """Wraps a group's task generator, and switches to streaming if the generator blocks."""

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
            started_at = time.monotonic()
            # Tasks that the generator sends directly are not part of the group.
            with _use_batch(None):
                task = next(remaining, None)
            if task is None:
                return
            if time.monotonic() - started_at >= STREAMING_THRESHOLD_S:
                self._batch.is_streaming = True
                self._batch.flush()
            yield task


def _is_lazy(tasks: Any) -> bool:
    """Return whether `tasks` is a generator, which Celery wraps in a caching `UserList`."""
    return isinstance(tasks, UserList)


@contextmanager
def _canvas_batch(canvas: Any) -> Iterator[Batch | None]:
    """Open a batch for a group or chord."""
    tasks = getattr(canvas.tasks, "tasks", canvas.tasks)  # A chord's header may be a group.
    # Celery reads the first tasks of a generator in advance, so `WatchedTasks` can't detect a delay
    # in producing them. Call bool() to trigger that read here, and measure how long it takes.
    started_at = time.monotonic()
    has_blocked = (
        _is_lazy(tasks) and bool(tasks) and time.monotonic() - started_at >= STREAMING_THRESHOLD_S
    )
    with batched(_broker_alias_for(canvas)) as batch:
        if batch is not None and has_blocked:
            batch.is_streaming = True
        yield batch


def batch_group(apply_async: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `group.apply_async()` in a batch. This also covers `chunks()` and chord headers."""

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
    """Wrap `chord.apply_async()` so that the callback is recorded together with the header."""

    @wraps(apply_async)
    def send(chord: Any, /, *args: Any, **kwargs: Any) -> Any:
        with _canvas_batch(chord):
            return apply_async(chord, *args, **kwargs)

    return send
