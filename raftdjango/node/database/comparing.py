"""Compares this node's database with other nodes', as of one entry of the log.

When a node applies a `Compare` entry, it has SQLite check the file for damage, and computes a digest
of each table: see `integrity_check.py`. Such an entry is proposed on a schedule, at an operator's request,
and by a node that notices that another program has written to its database, or that an index is stale.

Whom a node believes is up to its role: see `members/majority.py` and `replica/comparing.py`.
"""

from __future__ import annotations

import asyncio
import json
import logging
import time
from abc import ABC, abstractmethod
from collections import Counter
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.data_dir.divergence_marker import DivergenceMarker, read_marker, write_marker
from raftdjango.node.context import Part
from raftdjango.node.database.integrity_check import Damaged, Examination
from raftdjango.node.link.calls import Declined, GetDigests
from raftdjango.node.problems import Blocks, Kind
from raftdjango.node.tasks import back_off, offload, post_to_loop, run_periodically
from raftdjango.wire.peer_pb2 import CallEnvelope
from raftdjango.wire.releases import too_old

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.applier.digests import Digests
    from raftdjango.node.context import Context, Handlers
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.remote import Callee
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

KEPT_MAX = 4
"""The number of comparisons whose digests are kept for other nodes to fetch."""
AT_ONCE_MAX = 2
"""The most comparisons that run at once. Each holds a read transaction, which keeps SQLite from
resetting its write-ahead log.
"""
POLL_S = 0.5
PEER_TIMEOUT_S = 600.0
SLOWEST_BYTES_PER_S = 1 << 20
"""A peer that shows no progress is given `PEER_TIMEOUT_S`, and the time to read its database at this
rate. SQLite shows none while it checks the pages.
"""
RETRY_S = 10.0, 900.0
"""The first and the longest pause between the comparisons that a suspect node proposes. It grows,
since all machines read all their rows each time.
"""
FOREIGN_WRITE = (
    "Group %s: another program has written to %s. Only Django may do that: what it "
    "changed is not on the other nodes. The database is compared with theirs. (Rarely, a "
    "large migration on this machine looks the same; the comparison then finds nothing.)"
)
STALE_INDEX = (
    "Group %s: an index in %s does not match its table, and is rebuilt. Unless SQLite, Python or "
    "the time zone data has been upgraded, the disk may have changed a row. The database is "
    "compared with the other nodes, if there are any."
)


class Comparer(Part, ABC):
    """Runs the comparisons of one group. Only `_begin` runs off the event loop."""

    def __init__(self, context: Context, database: LocalDatabase, watch: CorruptionMonitor) -> None:
        self._context, self._tasks = context, context.tasks
        self._watch = watch
        self._loop = asyncio.get_running_loop()
        self._digests: dict[int, Digests] = {}
        """This node's digests by the index of the `Compare` entry."""
        self._examinations: dict[int, Examination] = {}
        """The work on those that are yet to come."""
        self._failures: dict[int, str] = {}
        """The errors of the latest comparisons that failed, by index."""
        self._judging_damage = asyncio.Lock()
        self._sound_index = 0
        """The index of the latest comparison whose check found no corruption on this node."""
        self._running = 0
        self._propose_at, self._pauses = 0.0, back_off(*RETRY_S)
        self._take_marker(read_marker(context.directory))
        self.foreign_write_after = 0
        """The applied index at another program's last write, or at the last stale index. Only a
        later comparison can clear the suspicion.
        """
        self.equal_at = 0
        """The index of the last comparison that found this database equal to the others."""
        self.on_comparison: Callable[[int, Future[bool]], None] = lambda index, is_equal: None
        """Called as a comparison begins, while the database is as of its entry."""
        self._applier = applier = database.applier
        watch.compare = self.propose
        watch.on_stale_indexes = lambda names: self._on_stale(names, applier.state.applied_index)
        applier.on_compare = self._begin
        applier.on_foreign_write = partial(self._suspect_from_applier, FOREIGN_WRITE)
        applier.on_stale_index = partial(self._suspect_from_applier, STALE_INDEX)

    @abstractmethod
    def propose(self) -> bool:
        """Propose a `Compare` entry. Return False if that is not possible now."""

    @abstractmethod
    async def _judge(self, index: int, mine: Digests) -> list[str] | None:
        """Return the tables in which this database is wrong, or None if that cannot be told."""

    @abstractmethod
    def _on_different(self, tables: str) -> None:
        """Take the database out of service."""

    async def _is_shared(self, index: int, damage: Damaged) -> bool:
        """Return whether so many nodes have the same damage that this one must stay in service."""
        return False

    def handlers(self) -> Handlers:
        return {GetDigests: self.give_digests}

    async def run(self) -> None:
        await run_periodically(1.0, self._propose_if_suspect)

    def status(self) -> Status:
        return {"suspect": self._marker.is_suspect, "compared_index": self.equal_at or None}

    async def give_digests(self, call: GetDigests, caller: object) -> CallEnvelope:
        """Answer with the digests as of an entry. While they are yet to come, tell the progress."""
        index, context = call.compared, self._context
        if index in self._failures:
            raise Declined(f"its comparison failed: {self._failures[index]}")
        if index in self._digests:
            return encode_digests(self._digests[index])
        if examination := self._examinations.get(index):
            done, total = examination.progress
            return CallEnvelope(offset=done, size=total)
        if reason := context.problems.blocking(Blocks.APPLYING) or context.problems[Kind.DAMAGED]:
            raise Declined(reason)
        if index < context.applied_index:
            raise Declined(f"it has made no comparison at entry {index}")
        return CallEnvelope()

    async def give_confirmed_digests(self, call: GetDigests, caller: object) -> CallEnvelope:
        """Do the same for a replica, which believes them. So others must have confirmed them."""
        answer = await self.give_digests(call, caller)
        if self.equal_at >= call.compared:
            return answer
        return CallEnvelope(offset=answer.offset, size=answer.size)

    # -- one comparison ------------------------------------------------------------------------

    def _begin(self, index: int) -> None:
        """Begin a read transaction as of entry `index`. The applier waits until this returns."""
        if len(self._examinations) < AT_ONCE_MAX and not self._tasks.is_closed:
            self._examinations[index] = Examination(self._context.database)
            is_equal: Future[bool] = Future()
            self.on_comparison(index, is_equal)
            post_to_loop(self._loop, self._start, index, is_equal)

    def _start(self, index: int, is_equal: Future[bool]) -> None:
        examination = self._examinations[index]
        task = self._tasks.start(self._compare(index, is_equal))
        task.add_done_callback(lambda task: examination.stop())

    async def _compare(self, index: int, is_equal: Future[bool]) -> None:
        for old in sorted(self._digests)[: 1 - KEPT_MAX]:
            del self._digests[old]
        self._running += 1
        try:
            mine = self._digests[index] = await self._examine(index)
            different = await self._judge(index, mine)
        except Exception as error:
            self._digests.pop(index, None)
            for old in sorted(self._failures)[: 1 - KEPT_MAX]:
                del self._failures[old]
            self._failures[index] = str(error)
            logger.warning("A comparison of %s failed: %s", self._context.database, error)
            if isinstance(error, Damaged):
                await self._on_damaged(index, error)
        else:
            if different is not None and not self._context.must_reopen.is_set():
                self._on_compared(index, different)
        finally:
            self._running -= 1
            is_equal.set_result(self.equal_at == index)

    async def _examine(self, index: int) -> Digests:
        examination = self._examinations[index]
        try:
            digests = await offload(examination.run)
        finally:
            del self._examinations[index]
        if examination.stale_indexes:
            self._on_stale(examination.stale_indexes, index - 1)  # This comparison can clear it.
        self._sound_index = max(self._sound_index, index)
        self._watch.on_check_passed()
        return digests

    async def _on_damaged(self, index: int, damage: Damaged) -> None:
        """Have the database replaced, unless the other nodes have found the same damage."""
        # The first comparison that finds it decides. The others may skip the next one, or may have
        # repaired their databases by then.
        async with self._judging_damage:
            watch = self._watch
            is_known = damage.finding == watch.shared_finding
            if not (is_known or await self._is_shared(index, damage)):
                watch.on_damage(damage.finding)
            elif index > self._sound_index:
                # A later check may have passed while this node waited for the others' findings.
                watch.on_shared_damage(damage.finding)

    def _patience(self) -> Patience:
        return Patience(self._context.database.stat().st_size)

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

    def _on_stale(self, names: set[str], applied_index: int) -> None:
        """Have these indexes rebuilt, and suspect the rows: see `stale_indexes.py`."""
        # An index that cannot be rebuilt is found by every check, and has its own warning.
        if names - self._applier.unbuilt_indexes.keys():
            self._suspect(applied_index, STALE_INDEX)
        self._context.stale_indexes |= names

    def _suspect_from_applier(self, warning: str) -> None:
        post_to_loop(self._loop, self._suspect, self._applier.state.applied_index, warning)

    def _suspect(self, applied_index: int, warning: str) -> None:
        context = self._context
        self.foreign_write_after = max(self.foreign_write_after, applied_index)
        if self._marker.is_suspect or self._marker.differs or self._tasks.is_closed:
            return
        logger.warning(warning, context.name, context.database)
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
                write_marker(self._context.directory, marker)  # This is rare, so the loop may wait.
            except OSError as error:
                logger.warning("The result of a comparison will not outlast a restart: %s", error)

    def _take_marker(self, marker: DivergenceMarker) -> None:
        self._marker, reason = marker, ""
        if marker.has_lost_commits:
            reason = "its database has lost commits, and is being compared"
        elif marker.is_suspect:
            reason = (
                "another program or the disk may have changed its database, which is being compared"
            )
        self._context.problems[Kind.SUSPECT] = reason


# -- asking other nodes ----------------------------------------------------------------------------


def encode_digests(digests: Digests) -> CallEnvelope:
    """Return the answer to `GetDigests`."""
    return CallEnvelope(meta=json.dumps(digests).encode())


class Patience:
    """The wait for one node's digests of a database of this size."""

    def __init__(self, database_bytes: int) -> None:
        self.limit_s = PEER_TIMEOUT_S + database_bytes / SLOWEST_BYTES_PER_S
        self._done, self._moved_at = 0, time.monotonic()

    def take(self, answer: CallEnvelope) -> Digests | None:
        """Return the digests in an answer, or None to ask again. Raise `OSError` to give up."""
        if answer.meta:
            digests: Digests = json.loads(answer.meta)
            return digests
        if answer.data:
            raise OSError(too_old("That node"))
        if answer.offset != self._done:
            self._done, self._moved_at = answer.offset, time.monotonic()
        if time.monotonic() - self._moved_at > self.limit_s:
            raise OSError("it takes too long")
        return None


async def digests_at(node: Callee, index: int, patience: Patience) -> Digests:
    """Ask a node until it has its digests as of entry `index`, or raise `OSError`."""
    while (digests := patience.take(await node.call(GetDigests(index)))) is None:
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
