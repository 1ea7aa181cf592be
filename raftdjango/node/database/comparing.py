"""Compares this node's database with other nodes', as of one entry of the log.

When a node applies a `Compare` entry, a thread has SQLite check the file for damage, and computes a
digest of each table. Such an entry is proposed on a schedule, at an operator's request, and by a
node that notices that another program has written to its database.

Whom a node believes is up to its role: see `members/majority.py` and `replica/comparing.py`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.applier import open_snapshot
from raftdjango.applier.digests import tables_digest, user_tables
from raftdjango.node.context import Part
from raftdjango.node.database.divergence_marker import DivergenceMarker, read_marker, write_marker
from raftdjango.node.link.calls import Declined, GetDigests
from raftdjango.node.problems import Blocks, Kind
from raftdjango.node.tasks import back_off, every, offload, post
from raftdjango.sql.integrity import find_damage
from raftdjango.system_tables.schema import existing_system_tables

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Sequence

    from raftdjango.node.context import Context, Handlers
    from raftdjango.node.database.damage import DamageWatch
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.remote import Callee
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

Digests = dict[str, str]

SCHEMA = "(schema)"
"""The name under which the digest of the schema is listed among those of the tables."""
KEPT_MAX = 4
"""The number of comparisons whose digests are kept for other nodes to fetch."""
AT_ONCE_MAX = 2
"""The most comparisons that run at once. Each holds a read transaction, which keeps SQLite from
resetting its write-ahead log.
"""
POLL_S = 0.5
PEER_TIMEOUT_S = 600.0
"""How long to wait for a peer's digests, which may take as long to compute as this node's."""
RETRY_S = 10.0, 900.0
"""The first and the longest pause between the comparisons that a suspect node proposes. It grows,
since all machines read all their rows each time.
"""


class Comparer(Part, ABC):
    """Runs the comparisons of one group. Only `_begin` and `_compute` run off the event loop."""

    def __init__(self, context: Context, database: LocalDatabase, watch: DamageWatch) -> None:
        self._context, self._tasks = context, context.tasks
        self._watch = watch
        self._loop = loop = asyncio.get_running_loop()
        self._digests: dict[int, Digests | None] = {}
        """This node's digests by the index of the `Compare` entry; None while they are computed."""
        self._failed = 0, ""
        """The index of the last comparison that failed, and why."""
        self._running = 0
        self._propose_at, self._pauses = 0.0, back_off(*RETRY_S)
        self._take_marker(read_marker(context.folder))
        self.foreign_write_after = 0
        """The applied index at another program's last write. Only a later comparison can clear the
        suspicion.
        """
        self.equal_at = 0
        """The index of the last comparison that found this database equal to the others."""
        self.on_comparison: Callable[[int, Future[bool]], None] = lambda index, is_equal: None
        """Called as a comparison begins, while the database is as of its entry."""
        applier = database.applier
        applier.on_compare = self._begin
        applier.on_foreign_write = lambda: post(loop, self._suspect, applier.state.applied_index)

    @abstractmethod
    def propose(self) -> bool:
        """Propose a `Compare` entry. Return False if that is not possible now."""

    @abstractmethod
    async def _judge(self, index: int, mine: Digests) -> list[str] | None:
        """Return the tables in which this database is wrong, or None if that cannot be told."""

    @abstractmethod
    def _on_different(self, tables: str) -> None:
        """Take the database out of service."""

    def handlers(self) -> Handlers:
        return {GetDigests: self.give_digests}

    async def run(self) -> None:
        await every(1.0, self._propose_if_suspect)

    def status(self) -> Status:
        return {"suspect": self._marker.is_suspect, "compared_index": self.equal_at or None}

    async def give_digests(self, call: GetDigests, caller: object) -> Digests | None:
        """Return the digests as of an entry, or None if they are yet to come."""
        index, context = call.compared, self._context
        if index == self._failed[0]:
            raise Declined(f"its comparison failed: {self._failed[1]}")
        why = context.problems.blocking(Blocks.APPLYING) or context.problems[Kind.DAMAGED]
        if index not in self._digests and why:
            raise Declined(why)
        if index not in self._digests and index < context.applied_index:
            raise Declined(f"it has made no comparison at entry {index}")
        return self._digests.get(index)

    async def give_confirmed_digests(self, call: GetDigests, caller: object) -> Digests | None:
        """Do the same for a replica, which believes them. So others must have confirmed them."""
        digests = await self.give_digests(call, caller)
        return digests if self.equal_at >= call.compared else None

    # -- one comparison ------------------------------------------------------------------------

    def _begin(self, index: int) -> None:
        """Begin a read transaction as of entry `index`. The applier waits until this returns."""
        tasks = self._tasks
        if list(self._digests.values()).count(None) < AT_ONCE_MAX and not tasks.is_closed:
            connection = open_snapshot(self._context.database)
            self._digests[index] = None
            is_equal: Future[bool] = Future()
            self.on_comparison(index, is_equal)
            post(self._loop, lambda: tasks.start(self._compare(index, connection, is_equal)))

    async def _compare(
        self, index: int, connection: sqlite3.Connection, is_equal: Future[bool]
    ) -> None:
        for old in sorted(self._digests)[:-KEPT_MAX]:
            del self._digests[old]
        self._running += 1
        try:
            mine = self._digests[index] = await offload(self._compute, connection)
            different = await self._judge(index, mine)
        except Exception as error:
            self._digests.pop(index, None)
            self._failed = index, str(error)
            logger.warning("A comparison of %s failed: %s", self._context.database, error)
        else:
            if different is not None and not self._context.must_reopen.is_set():
                self._on_compared(index, different)
        finally:
            self._running -= 1
            is_equal.set_result(self.equal_at == index)

    def _compute(self, connection: sqlite3.Connection) -> Digests:
        def pause() -> None:
            time.sleep(0.001)  # This leaves the processor to the workers.
            self._tasks.check()

        with closing(connection):
            # The digests do not read indexes and free pages.
            if finding := find_damage(connection):
                post(self._loop, self._watch.on_damage, finding)
                raise OSError(f"its database is damaged ({finding})")
            return digests_of(connection, pause)

    def _on_compared(self, index: int, different: list[str]) -> None:
        if different:
            self._on_different(", ".join(different))
            return
        self._propose_at, self._pauses = self._context.now() + RETRY_S[0], back_off(*RETRY_S)
        if index > self.foreign_write_after:
            self._on_equal(index)

    def _on_equal(self, index: int) -> None:
        name, self.equal_at = self._context.name, index
        logger.info("Group %s: at entry %d the database is as the others'", name, index)
        self._save_marker(DivergenceMarker(copied_at=self._marker.copied_at))

    # -- a suspect database --------------------------------------------------------------------

    def _suspect(self, applied_index: int) -> None:
        context, self.foreign_write_after = self._context, applied_index
        if self._marker.is_suspect or self._marker.differs or self._tasks.is_closed:
            return
        logger.warning(
            "Group %s: another program has written to %s. Only Django may do that: what it "
            "changed is not on the other nodes. The database is compared with theirs. (Rarely, a "
            "large migration on this machine looks the same; the comparison then finds nothing.)",
            context.name,
            context.database,
        )
        if not context.is_alone:
            self._save_marker(replace(self._marker, is_suspect=True))
            self._propose_at = 0.0
            self._propose_if_suspect()

    def _propose_if_suspect(self) -> None:
        now = self._context.now()
        is_due = self._marker.is_suspect and not self._running and now >= self._propose_at
        if is_due and self.propose():
            self._propose_at = now + next(self._pauses)

    def _save_marker(self, marker: DivergenceMarker) -> None:
        if marker != self._marker:
            self._take_marker(marker)
            try:
                write_marker(self._context.folder, marker)  # This is rare, so the loop may wait.
            except OSError as error:
                logger.warning("The result of a comparison will not outlast a restart: %s", error)

    def _take_marker(self, marker: DivergenceMarker) -> None:
        self._marker, why = marker, ""
        if marker.has_lost_commits:
            why = "its database has lost commits, and is being compared"
        elif marker.is_suspect:
            why = "another program has written to its database, which is being compared"
        self._context.problems[Kind.SUSPECT] = why


def digests_of(connection: sqlite3.Connection, pause: Callable[[], None]) -> Digests:
    """Return a digest of the schema and of each table, including raftdjango's own tables."""
    # SQLite also stores text that is not valid UTF-8.
    connection.text_factory = partial(str, encoding="utf-8", errors="backslashreplace")
    # All releases must hash exactly these rows in this order, so the query is spelled out here.
    declared = connection.execute(
        "SELECT type, name, sql FROM main.sqlite_master WHERE sql NOT NULL ORDER BY type, name"
    ).fetchall()
    digests = {SCHEMA: hashlib.sha256(repr(declared).encode()).hexdigest()}
    for name in [*user_tables(connection), *existing_system_tables(connection)]:
        digests[name] = tables_digest(connection, [name], pause).hex()
    return digests


async def digests_at(node: Callee, index: int) -> Digests:
    """Ask a node until it has its digests as of entry `index`, or raise `OSError`."""
    give_up_at = time.monotonic() + PEER_TIMEOUT_S
    while (digests := await node.call(GetDigests(index))) is None:
        if time.monotonic() > give_up_at:
            raise OSError("it takes too long")
        await asyncio.sleep(POLL_S)
    return digests


def diverging_tables(mine: Digests, theirs: Sequence[Digests], *, suspect: bool) -> list[str]:
    """Return the tables whose digest on this node differs from the most common one.

    If no digest has a majority, as when only one other node has answered, a `suspect` node is taken
    to be the wrong one.
    """
    odd = []
    for name in sorted({*mine, *(name for each in theirs for name in each)}):
        votes = Counter([mine.get(name), *(each.get(name) for each in theirs)])
        own = votes[mine.get(name)]
        most = max(votes.values())
        if own < most or (len(votes) > 1 and own * 2 <= votes.total() and suspect):
            odd.append(name)
    return odd
