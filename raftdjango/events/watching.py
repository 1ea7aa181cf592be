"""`watch()`: an iterator over a model's changes, which reads them from this machine's database.

The cluster knows nothing of a single watcher. All watchers of a table share one subscription, for
which changes are kept for `RETENTION_MS`. So no watcher can delay a write.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from concurrent.futures import wait
from contextlib import suppress
from typing import TYPE_CHECKING, Self

from asgiref.sync import sync_to_async
from django.db import OperationalError, connections
from django.db.transaction import TransactionManagementError

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.events.poller import poller
from raftdjango.events.sources import Change, Source
from raftdjango.exceptions import ChangesLost, ClusterUnavailable
from raftdjango.system_tables.events import RETENTION_MS, WATCHERS, Position

if TYPE_CHECKING:
    from concurrent.futures import Future
    from contextlib import AbstractContextManager

    from django.db.models import Model

BATCH = 500
LOOK_S = 1.0
"""A watcher that nothing wakes looks at its subscription this often."""
RENEWAL_TIMEOUT_S, RENEWAL_PAUSE_S = 1.0, 60.0
"""Reading needs no majority, so a renewal waits briefly, and is tried again after the pause."""
_renew_at: dict[Source, float] = {}


def watch(
    model: type[Model],
    *,
    after: int | None = None,
    timeout: float | None = None,
    using: str | None = None,
) -> Watch:
    """Return an iterator over the committed changes of a model's rows, in log order.

    It begins after the log index `after`, or else with the first change that this machine does not
    show yet. It ends when no change has come for `timeout` seconds, and can then be used again.
    """
    if after is not None and (type(after) is not int or not 0 <= after < 2**62):
        raise ValueError(f"after={after!r} is no log index. Give an int, such as Watch.index.")
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout={timeout!r} is no number of seconds. Give 0 or more, or None.")
    # The router may answer otherwise later, as when a response streams outside of its shard.
    source = Source(model, Source(model, using).alias)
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
    """The changes of one model, for `for` and `async for`. It holds nothing that needs closing."""

    def __init__(self, source: Source, after: int | None, timeout_s: float) -> None:
        self._source = source
        self._alias = source.alias
        self._timeout_s = timeout_s
        self._read: deque[tuple[Change, Position]] = deque()
        source.check()
        self._keep_subscribed()
        self._history = source.history()
        applied = source.state().applied_index
        if after is not None and after > applied:
            self._check_exists(after)
        self._position = Position(1 + (applied if after is None else after))

    @property
    def index(self) -> int:
        """The log index up to which all changes have been yielded. Give it as `after` to go on."""
        return self._position.log_index - 1

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Change:
        deadline = time.monotonic() + self._timeout_s
        while not (self._read or self._fetch()):
            if (left_s := deadline - time.monotonic()) <= 0:
                raise StopIteration
            with self._waiting() as changed:
                wait([changed], min(left_s, LOOK_S))
        return self._take()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Change:
        deadline = time.monotonic() + self._timeout_s
        while not self._read:
            # If the task is cancelled, the thread goes on. So only this task changes the position.
            self._note(*await sync_to_async(self._look)(self._position))
            if self._read:
                break
            if (left_s := deadline - time.monotonic()) <= 0:
                raise StopAsyncIteration
            with self._waiting() as changed:
                await asyncio.wait([asyncio.wrap_future(changed)], timeout=min(left_s, LOOK_S))
        return self._take()

    def _take(self) -> Change:
        change, self._position = self._read.popleft()
        return change

    def _waiting(self) -> AbstractContextManager[Future[None]]:
        return poller.waiting(self._alias, self._source.table, self._position.log_index)

    def _fetch(self) -> bool:
        self._note(*self._look(self._position))
        return bool(self._read)

    def _note(self, changes: list[tuple[Change, Position]], applied: int) -> None:
        self._read.extend(changes)
        if not changes:
            self._position = max(self._position, Position(applied + 1))

    def _look(self, start: Position) -> tuple[list[tuple[Change, Position]], int]:
        """Return the next changes, and an index that the database had applied before that."""
        if self._is_in_transaction():
            raise TransactionManagementError(
                "A transaction sees no new changes. Iterate over watch() outside of atomic()."
            )
        self._keep_subscribed()
        source = self._source
        applied = source.state().applied_index
        changes = source.read(start, BATCH)
        # Read last, the subscription shows whether changes were deleted before they were read.
        kept = source.subscription(WATCHERS)
        if source.history() != self._history:
            raise ChangesLost(
                f"The database {self._alias!r} was replaced while {source} was watched, and may "
                "have gone back. Call watch() without `after`, and then read the rows anew."
            )
        if kept is None or not kept.until_ms or start < kept.position:
            raise ChangesLost(
                f"Some changes of {source} after entry {start.log_index - 1} are not known. They "
                f"are recorded from the first watch() on, and kept for {RETENTION_MS // 60_000} "
                "minutes. Call watch() without `after`, and then read the rows anew."
            )
        return changes, applied

    def _is_in_transaction(self) -> bool:
        connection = connections[self._alias]
        if blocks := connection.atomic_blocks:
            # Django makes the same exception for `atomic(durable=True)`.
            return not getattr(blocks[-1], "_from_testcase", False)
        return not connection.get_autocommit()

    def _keep_subscribed(self) -> None:
        source = self._source
        found = source.subscription(WATCHERS)
        if found is None or not found.covers(source.parents):
            source.subscribe(WATCHERS)
        elif time.monotonic() >= _renew_at.get(source, 0.0) and source.is_due(found):
            _renew_at[source] = time.monotonic() + RENEWAL_PAUSE_S
            with suppress(OperationalError):
                source.subscribe(WATCHERS, timeout_s=RENEWAL_TIMEOUT_S)

    def _check_exists(self, index: int) -> None:
        """Refuse an index that is ahead of the cluster, and not only of this machine."""
        try:
            last = replication_of(connections[self._alias]).proposer.refresh(RENEWAL_TIMEOUT_S)
        except ClusterUnavailable:
            return
        if index > last:
            raise ChangesLost(
                f"The log of the database {self._alias!r} ends at entry {last}, so {index} is an "
                "index of another one. Call watch() without `after`, and then read the rows anew."
            )
