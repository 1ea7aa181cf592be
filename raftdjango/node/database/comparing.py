"""Compares this node's database with the other members', and takes it out of service if it differs.

When a node applies a `Compare` entry, a background thread computes a digest of each table as of
that entry, and asks the other members for theirs. A node whose digests differ from the majority's
leaves service: it accepts no writes and serves no snapshots until it has installed another member's
snapshot. With `AUTO_RESYNC` it fetches that snapshot by itself. Before the digests, SQLite checks
the file for damage, which the node always heals by itself.

A `Compare` entry is proposed on a schedule, at an operator's request, and when a node notices that
another program has written to its database.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import threading
import time
import zlib
from collections import Counter
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.applier import open_database
from raftdjango.applier.digests import tables_digest, user_tables
from raftdjango.entries import RESTORE_LEVEL, Compare
from raftdjango.node.database.divergence_marker import (
    COPIES_MAX,
    DivergenceMarker,
    read_marker,
    write_marker,
)
from raftdjango.node.link.copy_client import CopyClient, CopyClients
from raftdjango.sql.integrity import find_damage
from raftdjango.system_tables.schema import existing_system_tables
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.node.raft.opening import OpenedGroup
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

    Digests = Mapping[str, str]

logger = logging.getLogger("raftdjango.node")

BY_HAND = "have it take another's copy: manage.py raftctl resync"
SCHEMA = "(schema)"
"""The name under which the digest of the schema is listed among those of the tables."""
KEPT_MAX = 4
"""The number of comparisons whose digests are kept for other nodes to fetch."""
AT_ONCE_MAX = 2
"""The most comparisons that run at once. Each holds a read transaction, which keeps SQLite from
resetting its write-ahead log.
"""
POLL_S = 0.5
RETRY_S = 900.0
"""A suspect node proposes another comparison if the last one has no result after this time."""
RETRY_SOON_S = 10.0
"""The shorter delay if the other program has written again, or the cluster's level is too low."""
HOUR_MS = 3_600_000
PEER_TIMEOUT_S = 600.0
"""How long to wait for a peer's digests, which may take as long to compute as this node's."""


class Verifier:
    """Runs the comparisons of one group. The section headings say which thread calls what."""

    def __init__(
        self,
        state: GroupState,
        opened: OpenedGroup,
        proposals: Proposals,
        *,
        leave_service: Callable[[str], None],
        fetch_snapshot: Callable[[], None],
        reopen: Callable[[], None],
        on_damage: Callable[[str], None],
    ) -> None:
        """`leave_service(why)` makes the group refuse requests until it is reopened.

        `reopen` reopens it with the same database, and `fetch_snapshot` with another member's.
        """
        self._state = state
        self._roster = opened.roster
        self._proposals = proposals
        self._refuse_requests = leave_service
        self._fetch_snapshot = fetch_snapshot
        self._reopen = reopen
        self._on_damage = on_damage
        self._opened = opened
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._digests: dict[int, Digests | None] = {}
        """This node's digests by the index of the `Compare` entry; None while they are computed."""
        self._stop = threading.Event()
        self._marker = read_marker(opened.group_dir)
        self.foreign_write_after = 0
        """The applied index at another program's last write. Only a later comparison can clear the
        suspicion.
        """
        self.differs = ""
        """Why this node is out of service; empty while it serves."""
        self.equal_at = 0
        """The index of the last comparison that found this database equal to the others."""
        self._is_resyncing = False
        self._failed = 0, ""
        """The index of the last comparison that failed, and why."""
        self._timer: asyncio.TimerHandle | None = None
        self._period = self._period_at(opened.applier.state.time_ms)
        self.on_comparison: Callable[[int, Future[bool]], None] = lambda index, is_equal: None
        """Called as a comparison begins, while the database is as of its entry."""
        opened.applier.on_compare = self._begin
        opened.applier.on_foreign_write = self._on_foreign_write

    def start(self) -> None:
        """Act on the divergence marker that the last run has left."""
        if self._marker.differs:
            self._leave_service()
        self._compare_if_suspect()

    def stop(self) -> None:
        """Interrupt the running comparisons, and begin no more."""
        self._stop.set()

    def tick(self, cluster_time_ms: int) -> None:
        """As the leader, propose the scheduled comparison when it is due.

        Followers track the schedule too, so that a new leader does not repeat a comparison.
        """
        before, self._period = self._period, self._period_at(cluster_time_ms)
        if self._period > before and self._state.role is Role.LEADER and self._others():
            self.propose_comparison()

    def answer(self, request: CopyPart) -> CopyPart | None:
        """Answer a request for digests or for a resync. Request threads call this.

        Any other request asks for a snapshot: refuse it if this database may be wrong, and
        otherwise return None.
        """
        if request.compared:
            return self._answer_digests(request.compared)
        if request.resync:
            return self._answer_resync()
        why = self.differs or self._state.damage
        if self._marker.has_lost_commits:
            why = why or "its database has lost commits, and is being compared"
        elif self._marker.is_suspect:
            why = why or "another program has written to its database, which is being compared"
        return CopyPart(refusal=why) if why else None

    def _answer_digests(self, index: int) -> CopyPart:
        """Return the digests as of this entry. An empty response means "ask again"."""
        if self._roster.is_left_out:
            return CopyPart(refusal="it waits to be let into the cluster")
        with self._lock:
            if index == self._failed[0]:
                return CopyPart(refusal=f"its comparison failed: {self._failed[1]}")
            if index not in self._digests and (fault := self._state.applier_fault):
                return CopyPart(refusal=f"it has stopped applying: {fault}")
            if index not in self._digests and index >= self._opened.applier.state.applied_index:
                return CopyPart()  # This node has yet to apply the entry.
            if index not in self._digests:
                return CopyPart(refusal=f"it has made no comparison at entry {index}")
            digests = self._digests[index]
        return CopyPart(data=b"" if digests is None else json.dumps(digests).encode())

    def _answer_resync(self) -> CopyPart:
        if not self._state.cluster_id:
            # The node gets a snapshot when it is let in, and must not wait for a second one.
            return CopyPart(refusal="it is in no cluster yet")
        if not self._others():
            return CopyPart(refusal="there is no other member to take a copy from")
        self._call_on_loop(self.resync)
        return CopyPart()

    def _call_on_loop(self, call: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # The node has stopped and closed its event loop.
            self._loop.call_soon_threadsafe(call, *arguments)

    @property
    def is_suspect(self) -> bool:
        """Whether the database awaits a comparison, as it does after another program's write."""
        return self._marker.is_suspect

    # -- in the thread that applies ----------------------------------------------------------------

    def _on_foreign_write(self) -> None:
        self._call_on_loop(self._mark_suspect, self._opened.applier.state.applied_index)

    def _begin(self, index: int) -> None:
        """Begin a read transaction as of entry `index`, and compare in a new thread.

        The applier applies nothing further until this returns.
        """
        with self._lock:
            busy = sum(digests is None for digests in self._digests.values())
            if busy >= AT_ONCE_MAX or self._stop.is_set():
                return
            self._digests[index] = None
            while len(self._digests) > KEPT_MAX:
                del self._digests[min(self._digests)]
        connection = open_database(self._opened.database, for_applier=False)
        connection.execute("BEGIN")
        connection.execute("SELECT 1 FROM main.sqlite_master").fetchall()
        is_equal: Future[bool] = Future()
        self.on_comparison(index, is_equal)

        def run() -> None:
            self._run(index, connection)
            self._call_on_loop(lambda: is_equal.set_result(self.equal_at == index))

        threading.Thread(target=run, name="raft-compare", daemon=True).start()

    # -- in a thread of its own --------------------------------------------------------------------

    def _run(self, index: int, connection: sqlite3.Connection) -> None:
        try:
            with closing(connection):
                self._check_for_damage(connection)
                mine = digests_of(connection, self._pause)
            with self._lock:
                self._digests[index] = mine
            different = self._compare(index, mine)
        except Exception as error:
            with self._lock:
                self._digests.pop(index, None)
                self._failed = index, str(error)
            if not self._stop.is_set():
                logger.warning("A comparison of %s failed: %s", self._opened.database, error)
            return
        if different is not None and not self._stop.is_set():
            self._call_on_loop(self._on_compared, index, different)

    def _check_for_damage(self, connection: sqlite3.Connection) -> None:
        """Check what the digests do not read, such as indexes and free pages."""
        if finding := find_damage(connection):
            self._call_on_loop(self._on_damage, finding)
            raise OSError(f"its database is damaged ({finding})")

    def _pause(self) -> None:
        """Sleep briefly to leave the processor to the workers. Raise if the node is stopping."""
        if self._stop.wait(0.001):
            raise InterruptedError("this node is being stopped")

    def _compare(self, index: int, mine: Digests) -> list[str] | None:
        """Return the tables in which this node differs from the majority, or None if undecided."""
        lines = CopyClients(self._opened.settings, self._state.name)
        theirs: list[Digests] = []
        if not (others := self._others()):
            return []  # The only node of a cluster is right by definition.
        for name, address in others:
            try:
                with closing(lines.to(name, address)) as line:
                    theirs.append(ask_digests(line, index, self._stop.wait))
            except OSError as error:
                logger.info("%s does not take part in a comparison: %s", name, error)
        odd = diverging_tables(mine, theirs, suspect=self._marker.is_suspect)
        if not odd and (unsure := diverging_tables(mine, theirs, suspect=True)):
            logger.critical(
                "Group %s: at entry %d the nodes' databases differ in %s, and no majority tells "
                "which is right. On a machine whose database is wrong: manage.py raftctl resync.",
                self._state.name,
                index,
                ", ".join(unsure),
            )
            return None
        return odd if theirs else None

    def _others(self) -> list[tuple[str, Sequence[str]]]:
        roster = self._roster
        me = self._opened.settings.node_id
        return [(name, roster.addresses(name)) for name in sorted(roster.members) if name != me]

    # -- on the loop -------------------------------------------------------------------------------

    def _period_at(self, cluster_time_ms: int) -> int:
        """Return the number of the scheduled interval that contains this time.

        Each group's intervals have their own offset, so that groups do not all compare at once.
        """
        every_ms = int(self._opened.settings.verify_hours * HOUR_MS)
        shift_ms = zlib.crc32(self._state.name.encode()) % max(every_ms, 1)
        return (cluster_time_ms + shift_ms) // every_ms if every_ms else 0

    def propose_comparison(self) -> bool:
        """Propose a `Compare` entry. Return False if the cluster's level is too low for it."""
        if self._state.level < RESTORE_LEVEL:
            return False
        self._proposals.submit_own(Compare())
        return True

    def _save_marker(self, marker: DivergenceMarker) -> None:
        if marker != self._marker:
            self._marker = marker
            # This is rare, so the event loop may wait for the disk.
            write_marker(self._opened.group_dir, marker)

    def _mark_suspect(self, applied_index: int) -> None:
        state, database = self._state, self._opened.database
        self.foreign_write_after = applied_index
        if self._marker.is_suspect or self.differs:
            return
        logger.warning(
            "Group %s: another program has written to %s. Only Django may do that: what it "
            "changed is not on the other nodes. The database is compared with theirs. (Rarely, a "
            "large migration on this machine looks the same; the comparison then finds nothing.)",
            state.name,
            database,
        )
        if self._others():
            self._save_marker(replace(self._marker, is_suspect=True))
            self._compare_if_suspect()

    def _compare_if_suspect(self) -> None:
        """Propose a comparison, and keep proposing one for as long as the database is suspect."""
        if self._marker.is_suspect and not self._stop.is_set():
            self._retry_in(RETRY_S if self.propose_comparison() else RETRY_SOON_S)

    def _retry_in(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, self._compare_if_suspect)

    def _on_compared(self, index: int, different: list[str]) -> None:
        state, marker = self._state, self._marker
        if self._is_resyncing:
            return
        if different and marker.has_lost_commits:
            self._on_damage(f"it has lost commits, and differs in {', '.join(different)}")
        elif different:
            differs = f"its database differs from the other nodes' in {', '.join(different)}"
            copied_at = marker.copied_at
            if self._opened.settings.auto_resync and not marker.differs:
                # Count one snapshot, however often this node restarts before it is installed.
                copied_at = (*marker.recent_copies(now_ms := state.cluster_time_ms()), now_ms)
            # The database is now known to differ, so it is no longer merely suspect.
            self._save_marker(DivergenceMarker(differs=differs, copied_at=copied_at))
            self._leave_service()
        elif index > self.foreign_write_after:
            self.equal_at = index
            logger.info("Group %s: at entry %d the database is as the others'", state.name, index)
            self._save_marker(DivergenceMarker(copied_at=marker.copied_at))
            if marker.differs:  # A restore has made the databases equal again.
                self._reopen()
        else:
            self._retry_in(RETRY_SOON_S)

    def _leave_service(self) -> None:
        """Refuse requests until a snapshot is installed, and fetch one if the settings allow it."""
        state, marker = self._state, self._marker
        if not self._opened.settings.auto_resync:
            self.differs = f"{marker.differs}; {BY_HAND} {state.machine}"
        elif len(marker.recent_copies(state.cluster_time_ms())) > COPIES_MAX:
            self.differs = (
                f"{marker.differs}, again after {COPIES_MAX} copies of another's within a day: "
                f"find the program that writes to it, or replace the disk; then {BY_HAND} "
                f"{state.machine}"
            )
        else:
            self.differs = f"{marker.differs}; it takes another's copy"
            self._begin_resync()
        self._refuse_requests(self.differs)

    def resync(self) -> None:
        """Fetch another member's snapshot. The group is not ready until that is installed."""
        self.differs = "it takes a copy of another node's database"
        self._begin_resync()

    def _begin_resync(self) -> None:
        self._is_resyncing = True
        self._fetch_snapshot()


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


def ask_digests(line: CopyClient, index: int, wait: Callable[[float], object]) -> Digests:
    """Poll a node until it has its digests as of entry `index`, or raise `OSError`.

    `wait(seconds)` sleeps between two requests, and returns true to give up.
    """
    give_up_at = time.monotonic() + PEER_TIMEOUT_S
    while not (data := line.ask(CopyPart(compared=index)).data):
        if wait(POLL_S) or time.monotonic() > give_up_at:
            raise OSError("it takes too long")
    digests: Digests = json.loads(data)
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
