"""Compares this node's database with the databases of other nodes at the same log index.

When a node applies a `Compare` entry, it runs SQLite's integrity check and computes a digest of
each table (see `integrity_check.py`). `Compare` entries are proposed on a schedule, at an
operator's request, and by any node whose database is *suspect*. A database becomes suspect when
another program writes to it or when a stale index is found. It remains suspect until a later
comparison confirms that its rows are correct.

If the digests differ, the node's role determines which side is considered correct. A member trusts
the majority (`members/majority.py`), and a replica trusts its source (`replica/life_cycle.py`).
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
from typing import TYPE_CHECKING, Any

from raftdjango.formats.data_dir.divergence_marker import (
    DivergenceMarker,
    read_marker,
    write_marker,
)
from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.context import Component
from raftdjango.node.database.integrity_check import CorruptionFound, IntegrityCheck
from raftdjango.node.link.calls import Declined, GetDigests
from raftdjango.node.problems import Blocks, ProblemKind, with_reason
from raftdjango.node.tasks import backoff_delays, offload, post_to_loop, run_periodically

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.applier.digests import Digests
    from raftdjango.node.context import Context, Handlers
    from raftdjango.node.database.corruption import CorruptionMonitor
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.link.remote import Callee

logger = logging.getLogger("raftdjango.node")

RETAINED_RESULTS_MAX = 4
"""Maximum number of comparisons whose digests are retained for other nodes to fetch."""
CONCURRENT_CHECKS_MAX = 2
"""Maximum number of integrity checks that run concurrently. Each check holds a read transaction,
which prevents SQLite from resetting its write-ahead log."""
POLL_INTERVAL_S = 0.5
PEER_TIMEOUT_S = 600.0
PEER_READ_BYTES_PER_S_MIN = 1 << 20
"""The slowest rate at which a peer is expected to read its database.

SQLite reports no progress while it checks pages, so `PEER_TIMEOUT_S` is extended by the time that
reading the database would take at this rate.
"""
RETRY_DELAY_S = 10.0
"""Initial delay between the comparisons that a suspect node proposes. The delay increases because
each comparison makes every node read its entire database."""
RETRY_DELAY_MAX_S = 900.0
FOREIGN_WRITE_WARNING = (
    "Group %s: Another program has written to %s. Only Django may write to this file, because "
    "changes made by other programs are not replicated. The database will be compared with the "
    "other nodes. In rare cases, a large migration on this machine also triggers this warning, "
    "and the comparison then finds no differences."
)
STALE_INDEX_WARNING = (
    "Group %s: An index in %s does not match its table and will be rebuilt. If you have not "
    "upgraded SQLite, Python or the time zone data, a disk fault may have altered a row. The "
    "database will be compared with the other nodes, if there are any."
)


class Comparer(Component, ABC):
    """Runs the comparisons of one group.

    The applier calls `_begin_comparison` and `_mark_suspect_from_applier`, possibly in its own
    thread. All other methods run on the event loop.
    """

    def __init__(
        self, context: Context, database: LocalDatabase, corruption_monitor: CorruptionMonitor
    ) -> None:
        self._context = context
        self._tasks = context.tasks
        self._corruption_monitor = corruption_monitor
        self._loop = asyncio.get_running_loop()
        self._digests_by_index: dict[int, Digests] = {}
        """This node's digests, keyed by the index of the `Compare` entry."""
        self._running_checks: dict[int, IntegrityCheck] = {}
        """The integrity checks in progress, keyed by the index of the `Compare` entry."""
        self._errors_by_index: dict[int, tuple[str, str]] = {}
        """The message and any corruption finding of each recent failure, keyed by log index."""
        self._corruption_lock = asyncio.Lock()
        self._last_intact_index = 0
        """The index of the latest comparison whose check found no corruption on this node."""
        self._running_count = 0
        self._next_proposal_at = 0.0
        self._retry_delays = backoff_delays(RETRY_DELAY_S, RETRY_DELAY_MAX_S)
        self._set_marker(read_marker(context.directory))
        self.suspected_at_index = 0
        """The applied index at which the node last detected a stale index or a write by another
        program. The database remains suspect until it passes a comparison at a higher index."""
        self.verified_index = 0
        """The index of the last comparison in which this database matched the other nodes."""
        self.on_comparison: Callable[[int, Future[bool]], None] = lambda index, is_verified: None
        """Called when a comparison begins, before the applier moves past the `Compare` entry."""
        applier = database.applier
        self._applier = applier
        corruption_monitor.propose_comparison = self.propose
        corruption_monitor.on_stale_indexes = lambda names: self._on_stale_indexes(
            names, applier.state.applied_index
        )
        applier.on_compare = self._begin_comparison
        applier.on_foreign_write = partial(self._mark_suspect_from_applier, FOREIGN_WRITE_WARNING)
        applier.on_stale_index = partial(self._mark_suspect_from_applier, STALE_INDEX_WARNING)

    @abstractmethod
    def propose(self) -> bool:
        """Propose a `Compare` entry. Return False if it cannot be proposed at the moment."""

    @abstractmethod
    async def _find_diverged_tables(self, index: int, own_digests: Digests) -> list[str] | None:
        """Return the tables that have diverged on this node, or None if that is undetermined."""

    @abstractmethod
    def _on_diverged(self, tables: str) -> None:
        """Take the database out of service because the given tables have diverged."""

    async def _is_corruption_shared(self, index: int, corruption: CorruptionFound) -> bool:
        """Return True if this node must stay in service because others have the same corruption."""
        return False

    def handlers(self) -> Handlers:
        return {GetDigests: self.serve_digests}

    async def run(self) -> None:
        await run_periodically(1.0, self._propose_if_suspect)

    def status(self) -> Status:
        return {"suspect": self._marker.is_suspect, "compared_index": self.verified_index or None}

    async def serve_digests(self, call: GetDigests, caller: object) -> CallEnvelope:
        """Return the digests at the requested index, or the progress if they are not ready yet."""
        index = call.compared
        context = self._context
        if index in self._errors_by_index:
            message, finding = self._errors_by_index[index]
            raise Declined(
                with_reason("The database comparison failed on the node.", message), finding=finding
            )
        if index in self._digests_by_index:
            return encode_digests(self._digests_by_index[index])
        if check := self._running_checks.get(index):
            done, total = check.progress
            return CallEnvelope(offset=done, size=total)
        if (
            reason := context.problems.blocking(Blocks.APPLYING)
            or context.problems[ProblemKind.DAMAGED]
        ):
            raise Declined(reason, finding=self._corruption_monitor.finding)
        # A check begins before its entry is reported as applied, so none will begin anymore.
        if index <= context.applied_index:
            raise Declined(
                f"The node has no comparison result for entry {index}. It may have restarted or "
                "replaced its database, or it was busy with other comparisons."
            )
        return CallEnvelope()

    async def serve_confirmed_digests(self, call: GetDigests, caller: object) -> CallEnvelope:
        """Serve digests to a replica, but only after they have been confirmed by other nodes.

        A replica trusts its source, so unconfirmed digests could make a correct replica resync.
        """
        response = await self.serve_digests(call, caller)
        if self.verified_index >= call.compared:
            return response
        return CallEnvelope(offset=response.offset, size=response.size)

    # -- Running a comparison -------------------------------------------------------------------

    def _begin_comparison(self, index: int) -> None:
        """Open a read transaction at entry `index`. The applier is blocked until this returns."""
        if len(self._running_checks) < CONCURRENT_CHECKS_MAX and not self._tasks.is_closed:
            self._running_checks[index] = IntegrityCheck(self._context.database)
            is_verified: Future[bool] = Future()
            self.on_comparison(index, is_verified)
            post_to_loop(self._loop, self._start_comparison_task, index, is_verified)

    def _start_comparison_task(self, index: int, is_verified: Future[bool]) -> None:
        check = self._running_checks[index]
        task = self._tasks.start(self._compare(index, is_verified))
        task.add_done_callback(lambda task: check.stop())

    async def _compare(self, index: int, is_verified: Future[bool]) -> None:
        _evict_oldest(self._digests_by_index)
        self._running_count += 1
        try:
            own_digests = await self._run_check(index)
            self._digests_by_index[index] = own_digests
            diverged_tables = await self._find_diverged_tables(index, own_digests)
        except Exception as error:
            self._digests_by_index.pop(index, None)
            _evict_oldest(self._errors_by_index)
            finding = error.finding if isinstance(error, CorruptionFound) else ""
            self._errors_by_index[index] = str(error), finding
            logger.warning("The comparison of %s failed: %s", self._context.database, error)
            if isinstance(error, CorruptionFound):
                await self._handle_corruption(index, error)
        else:
            if diverged_tables is not None and not self._context.must_reopen.is_set():
                self._on_compared(index, diverged_tables)
        finally:
            self._running_count -= 1
            is_verified.set_result(self.verified_index == index)

    async def _run_check(self, index: int) -> Digests:
        check = self._running_checks[index]
        try:
            digests = await offload(check.run)
        finally:
            del self._running_checks[index]
        if check.stale_indexes:
            # Pass the previous index so that the current comparison can clear the suspect flag.
            self._on_stale_indexes(check.stale_indexes, index - 1)
        self._last_intact_index = max(self._last_intact_index, index)
        self._corruption_monitor.on_check_passed()
        return digests

    async def _handle_corruption(self, index: int, corruption: CorruptionFound) -> None:
        """Request a snapshot, unless the other nodes have found the same corruption."""
        # Once corruption is known to be shared, do not query the other nodes again. They may skip
        # a later comparison, or may have repaired their databases by then.
        async with self._corruption_lock:
            monitor = self._corruption_monitor
            is_known_to_be_shared = corruption.finding == monitor.shared_finding
            if not (is_known_to_be_shared or await self._is_corruption_shared(index, corruption)):
                monitor.on_corruption(corruption.finding)
            elif index > self._last_intact_index:
                # The finding is obsolete if a later check passed while this node was querying the
                # other nodes.
                monitor.on_shared_corruption(corruption.finding)

    def _new_deadline(self) -> DigestDeadline:
        return DigestDeadline(self._context.database.stat().st_size)

    def _on_compared(self, index: int, diverged_tables: list[str]) -> None:
        if diverged_tables:
            self._on_diverged(", ".join(diverged_tables))
            return
        self._next_proposal_at = self._context.now() + RETRY_DELAY_S
        self._retry_delays = backoff_delays(RETRY_DELAY_S, RETRY_DELAY_MAX_S)
        if index > self.suspected_at_index:
            self._on_verified(index)

    def _on_verified(self, index: int) -> None:
        self.verified_index = index
        logger.info(
            "Group %s: The database check at entry %d found no problem.", self._context.name, index
        )
        self._save_marker(DivergenceMarker(copied_at=self._marker.copied_at))

    # -- Handling a suspect database ------------------------------------------------------------

    def _on_stale_indexes(self, names: set[str], applied_index: int) -> None:
        """Schedule a rebuild of the indexes and mark the database as suspect.

        `stale_indexes.py` explains why a stale index may indicate corrupt rows.
        """
        # An index that cannot be rebuilt shows up in every check and has a separate warning.
        if names - self._applier.rebuild_errors_by_index.keys():
            self._mark_suspect(applied_index, STALE_INDEX_WARNING)
        self._context.stale_indexes |= names

    def _mark_suspect_from_applier(self, warning: str) -> None:
        post_to_loop(self._loop, self._mark_suspect, self._applier.state.applied_index, warning)

    def _mark_suspect(self, applied_index: int, warning: str) -> None:
        context = self._context
        self.suspected_at_index = max(self.suspected_at_index, applied_index)
        if self._marker.is_suspect or self._marker.differs or self._tasks.is_closed:
            return
        logger.warning(warning, context.name, context.database)
        if not context.is_alone:
            self._save_marker(replace(self._marker, is_suspect=True))
            self._next_proposal_at = 0.0
            self._propose_if_suspect()

    def _propose_if_suspect(self) -> None:
        now = self._context.now()
        if not self._marker.is_suspect or self._running_count or now < self._next_proposal_at:
            return
        if self.propose():
            self._next_proposal_at = now + next(self._retry_delays)

    def _save_marker(self, marker: DivergenceMarker) -> None:
        if marker == self._marker:
            return
        self._set_marker(marker)
        try:
            # The marker rarely changes, so blocking the event loop is acceptable.
            write_marker(self._context.directory, marker)
        except OSError as error:
            logger.warning(
                "The comparison result could not be saved and will be lost on restart: %s", error
            )

    def _set_marker(self, marker: DivergenceMarker) -> None:
        self._marker = marker
        if marker.has_lost_commits:
            detail = (
                "The database is missing committed transactions and is being compared with the "
                "other nodes."
            )
        elif marker.is_suspect:
            detail = (
                "Another program or a disk fault may have modified the database, so it is being "
                "compared with the other nodes."
            )
        else:
            detail = ""
        self._context.problems[ProblemKind.SUSPECT] = detail


def _evict_oldest(results: dict[int, Any]) -> None:
    """Delete the oldest results, by log index, to make room for a new result."""
    while len(results) >= RETAINED_RESULTS_MAX:
        del results[min(results)]


# -- Exchanging digests with other nodes --------------------------------------------------------


def encode_digests(digests: Digests) -> CallEnvelope:
    """Encode the digests as a response to `GetDigests`."""
    return CallEnvelope(meta=json.dumps(digests).encode())


class DigestDeadline:
    """The deadline for receiving a node's digests, extended whenever the node reports progress."""

    def __init__(self, database_bytes: int) -> None:
        self.timeout_s = PEER_TIMEOUT_S + database_bytes / PEER_READ_BYTES_PER_S_MIN
        self._last_progress = 0
        self._last_progress_at = time.monotonic()

    def read_response(self, response: CallEnvelope) -> Digests | None:
        """Return the digests in a response, or None if the caller should poll again.

        Raise `OSError` if the deadline has passed.
        """
        if response.meta:
            digests: Digests = json.loads(response.meta)
            return digests
        if response.offset != self._last_progress:
            self._last_progress = response.offset
            self._last_progress_at = time.monotonic()
        if time.monotonic() - self._last_progress_at > self.timeout_s:
            raise OSError("Timed out waiting for the node to compute its digests.")
        return None


async def fetch_digests(node: Callee, index: int, deadline: DigestDeadline) -> Digests:
    """Poll a node until it returns its digests for entry `index`. Raise `OSError` on failure."""
    while True:
        response = await node.call(GetDigests(index))
        digests = deadline.read_response(response)
        if digests is not None:
            return digests
        await asyncio.sleep(POLL_INTERVAL_S)


def diverging_tables(
    own_digests: Digests, peer_digests: Sequence[Digests], *, suspect: bool
) -> list[str]:
    """Return the tables whose digest on this node differs from the most common digest.

    If no digest has a majority, for example because only one other node responded, this node is
    assumed to be wrong if it is `suspect`.
    """
    diverged_tables = []
    for table in sorted(set(own_digests).union(*peer_digests)):
        votes = Counter(digests.get(table) for digests in (own_digests, *peer_digests))
        own_votes = votes[own_digests.get(table)]
        is_outvoted = own_votes < max(votes.values())
        is_disputed = len(votes) > 1 and own_votes * 2 <= votes.total()
        if is_outvoted or (is_disputed and suspect):
            diverged_tables.append(table)
    return diverged_tables
