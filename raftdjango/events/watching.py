"""Implements `watch()`, which iterates over a model's changes by reading the local database.

The cluster doesn't track individual watchers. All watchers of a table share one subscription, which
retains changes for `RETENTION_MS`. A slow watcher therefore can't delay writes.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from concurrent.futures import Future, InvalidStateError, wait
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Self

from asgiref.sync import sync_to_async
from django.db import OperationalError, connections
from django.db.transaction import TransactionManagementError

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.events.sources import Change, ChangeSource
from raftdjango.events.wakeups import on_table_change
from raftdjango.exceptions import ChangesLost, ClusterUnavailable
from raftdjango.formats.system_tables.events import RETENTION_MS, WATCHERS, Position
from raftdjango.transaction.yielding import yield_before_waiting

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.models import Model

BATCH_SIZE = 500
CHECK_INTERVAL_S = 1.0
"""Interval at which an idle watcher checks its subscription."""
RENEWAL_TIMEOUT_S = 1.0
"""Timeout for renewing a subscription.

The timeout is short because a watcher must keep reading even if the cluster has no majority.
"""
RENEWAL_RETRY_DELAY_S = 60.0
"""Minimum interval between attempts to renew a subscription."""
_next_renewal_at: dict[ChangeSource, float] = {}
_last_entry_seen: dict[str, tuple[int, float]] = {}
"""For each database, the time of its last entry, and the monotonic time of first seeing it."""


def watch(
    model: type[Model],
    *,
    after: int | None = None,
    timeout: float | None = None,
    using: str | None = None,
) -> Watch:
    """Return an iterator over the committed changes to a model's rows, in log order.

    Iteration starts after the log index `after` or, by default, with the first change that this
    machine has not yet applied. It stops when no change has arrived for `timeout` seconds, and can
    be resumed by iterating again.
    """
    if after is not None and (type(after) is not int or not 0 <= after < 2**62):
        raise ValueError(f"'after' must be a log index, such as Watch.index, not {after!r}.")
    if timeout is not None and not timeout >= 0:
        raise ValueError(
            f"'timeout' must be a non-negative number of seconds or None, not {timeout!r}."
        )
    # Resolve the database now, because the router may choose a different one later, for example
    # when a streaming response is consumed outside its shard.
    source = ChangeSource(model, ChangeSource(model, using).alias)
    return Watch(source, after, math.inf if timeout is None else timeout)


async def awatch(
    model: type[Model],
    *,
    after: int | None = None,
    timeout: float | None = None,
    using: str | None = None,
) -> Watch:
    """Call `watch()` from asynchronous code."""
    return await sync_to_async(watch)(model, after=after, timeout=timeout, using=using)


class Watch:
    """Iterates over a model's changes with `for` or `async for`. No cleanup is required."""

    def __init__(self, source: ChangeSource, after: int | None, timeout_s: float) -> None:
        self._source = source
        self._alias = source.alias
        self._timeout_s = timeout_s
        self._buffer: deque[tuple[Change, Position]] = deque()
        source.check()
        self._ensure_subscribed()
        self._log_identity = source.log_identity()
        applied_index = source.state().applied_index
        if after is None:
            after = applied_index
        elif after > applied_index:
            self._check_index_exists(after)
        self._position = Position(after + 1)

    @property
    def index(self) -> int:
        """The log index up to which all changes were yielded. Pass it as `after` to resume."""
        return self._position.log_index - 1

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        deadline = time.monotonic() + self._timeout_s
        while not self._buffer:
            with self._listening() as changed:
                changes, applied_index = self._poll(self._position, deadline)
                self._add_to_buffer(changes, applied_index)
                if self._buffer:
                    break
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0:
                    raise StopIteration
                wait([changed], min(remaining_s, CHECK_INTERVAL_S))
        return self._pop_change()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        deadline = time.monotonic() + self._timeout_s
        while not self._buffer:
            with self._listening() as changed:
                # Update the position here rather than in the `sync_to_async()` thread, which keeps
                # running even if this task is cancelled.
                changes, applied_index = await sync_to_async(self._poll)(self._position, deadline)
                self._add_to_buffer(changes, applied_index)
                if self._buffer:
                    break
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0:
                    raise StopAsyncIteration
                await asyncio.wait(
                    [asyncio.wrap_future(changed)], timeout=min(remaining_s, CHECK_INTERVAL_S)
                )
        return self._pop_change()

    def _pop_change(self) -> Change:
        change, self._position = self._buffer.popleft()
        return change

    @contextmanager
    def _listening(self) -> Iterator[Future[None]]:
        """Yield a future that completes when the model's rows may have changed.

        Enter this block before reading, or a change just after the read would wake nobody.
        """
        changed: Future[None] = Future()
        if not self._timeout_s:
            yield changed  # This watcher never waits, so it needs no background thread.
            return

        def wake() -> None:
            with suppress(InvalidStateError):  # The future has already completed.
                changed.set_result(None)

        tables = [self._source.table, *(parent for *_, parent in self._source.parents)]
        with on_table_change(self._alias, tables, wake):
            yield changed

    def _add_to_buffer(self, changes: list[tuple[Change, Position]], applied_index: int) -> None:
        """Buffer the changes or, if there are none, advance the position past `applied_index`."""
        self._buffer.extend(changes)
        if not changes:
            self._position = max(self._position, Position(applied_index + 1))

    def _poll(self, start: Position, deadline: float) -> tuple[list[tuple[Change, Position]], int]:
        """Read the next changes. If the caller must wait for them, release its write locks."""
        changes, applied_index = self._read_changes(start)
        if not changes and time.monotonic() < deadline:
            yield_before_waiting()  # The caller may be in a transaction on another database.
        return changes, applied_index

    def _read_changes(self, start: Position) -> tuple[list[tuple[Change, Position]], int]:
        """Return the next changes, and the applied index as it was just before they were read."""
        if self._is_in_transaction():
            raise TransactionManagementError(
                "New changes are not visible inside a transaction. Iterate over watch() outside of "
                "atomic()."
            )
        self._ensure_subscribed()
        source = self._source
        applied_index = source.state().applied_index
        changes = source.read(start, BATCH_SIZE)
        # Read the subscription last, to detect changes that were pruned before they could be read.
        subscription = source.subscription(WATCHERS)
        if source.log_identity() != self._log_identity:
            raise ChangesLost(
                f"The database {self._alias!r} was replaced while {source} was being watched, and "
                "may have reverted to an earlier state. Call watch() without 'after', then reload "
                "the rows."
            )
        if subscription is None or not subscription.until_ms or start < subscription.position:
            raise ChangesLost(
                f"Some changes to {source} after log index {start.log_index - 1} are not "
                "available. Changes are recorded only from the first watch() call onward, and are "
                f"kept for {RETENTION_MS // 60_000} minutes. Call watch() without 'after', then "
                "reload the rows."
            )
        return changes, applied_index

    def _is_in_transaction(self) -> bool:
        connection = connections[self._alias]
        if blocks := connection.atomic_blocks:
            # Ignore the blocks opened by `TestCase`, as Django does for `atomic(durable=True)`.
            return not getattr(blocks[-1], "_from_testcase", False)
        return not connection.get_autocommit()

    def _ensure_subscribed(self) -> None:
        source = self._source
        subscription = source.subscription(WATCHERS)
        if subscription is None or not subscription.covers(source.parents):
            source.subscribe(WATCHERS)
            return
        may_renew = time.monotonic() >= _next_renewal_at.get(source, 0.0)
        if may_renew and source.needs_renewal(subscription, _estimate_time_ms(source)):
            _next_renewal_at[source] = time.monotonic() + RENEWAL_RETRY_DELAY_S
            with suppress(OperationalError):
                source.subscribe(WATCHERS, timeout_s=RENEWAL_TIMEOUT_S)

    def _check_index_exists(self, index: int) -> None:
        """Raise `ChangesLost` if `index` is beyond the end of the cluster's log."""
        try:
            proposer = replication_of(connections[self._alias]).proposer
            last_index = proposer.refresh(RENEWAL_TIMEOUT_S)
        except ClusterUnavailable:
            return
        if index > last_index:
            raise ChangesLost(
                f"The log of the database {self._alias!r} ends at index {last_index}, so index "
                f"{index} must belong to a different log. Call watch() without 'after', then "
                "reload the rows."
            )


def _estimate_time_ms(source: ChangeSource) -> int:
    """Estimate the cluster time without the raftnode, which a watcher must not depend on.

    The time of the last entry is not enough, because it does not advance while nothing is written.
    """
    time_ms = source.state().time_ms
    seen_ms, seen_at = _last_entry_seen.get(source.alias, (None, 0.0))
    if seen_ms != time_ms:
        _last_entry_seen[source.alias] = (time_ms, time.monotonic())
        return time_ms
    return time_ms + int(1000 * (time.monotonic() - seen_at))
