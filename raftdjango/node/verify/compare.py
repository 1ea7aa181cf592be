"""Whether this node's database is the same as the others', and what follows if it is not.

An entry has every node make digests of its tables as of that entry, beside all else, and ask the others for
theirs.  A node whose table differs from most nodes' leaves service: it takes no writes and gives no copies
until it has taken another's: by itself where the settings say so.  Such an entry comes on a schedule, when an
operator wants it, or a node has noticed that another program wrote to its database.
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
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from raftcore.types import Role
from raftdjango.applier import open_database
from raftdjango.entries import RESTORE_LEVEL, Compare
from raftdjango.node.transport.copy_client import Line, Lines
from raftdjango.node.verify.divergence_marker import COPIES_MAX, Doubt, read_doubt, write_doubt
from raftdjango.sql.digests import tables_digest, user_tables
from raftdjango.system_tables.schema import own_tables
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.node.group import Group
    from raftdjango.node.startup import OpenedGroup

    Digests = Mapping[str, str]

logger = logging.getLogger("raftdjango.node")

BY_HAND = "have it take another's copy: manage.py raftctl resync, on that machine"
SCHEMA = "(schema)"
"""Takes the place of a table's name for what is declared."""
KNOWN_MAX = 4
"""Comparisons whose digests are kept for others to ask."""
AT_ONCE_MAX = 2
"""Each holds a read transaction, which keeps SQLite's write-ahead log from beginning anew."""
LOOK_S = 0.5
AGAIN_S = 900.0
SOON_S = 10.0
"""When the other program has written since."""
HOUR_MS = 3_600_000
OTHERS_S = 600.0
"""For the others' digests, which may take them as long as it took this node."""


class Comparing:
    """One group's."""

    def __init__(self, group: Group, opened: OpenedGroup) -> None:
        self._group = group
        self._opened = opened
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._known: dict[int, Digests | None] = {}
        """By entry; None: being made."""
        self._stop = threading.Event()
        self._doubt = read_doubt(opened.group_dir)
        self._written_behind = 0
        """The last entry before another program wrote: a comparison as of an earlier one says nothing."""
        self.differs = ""
        """Why this node is out of service."""
        self.equal_at = 0
        """The last entry at which the database was as the others'."""
        self._takes_copy = False
        self._failed = 0, ""
        """The index of the last comparison that failed, and why."""
        self._timer: asyncio.TimerHandle | None = None
        self._period = self._period_at(opened.applier.state.time_ms)
        opened.applier.on_compare = self._begin
        opened.applier.on_foreign_write = self._on_foreign_write

    def start(self) -> None:
        """Go on from what was known before a restart."""
        if self._doubt.differs:
            self._leave_service()
        self._propose()

    def stop(self) -> None:
        """Begin nothing more."""
        self._stop.set()

    def tick(self, cluster_time_ms: int) -> None:
        """Have all compare when it is time; the leader's work, and every node knows when it was done."""
        before, self._period = self._period, self._period_at(cluster_time_ms)
        if self._period > before and self._group.role is Role.LEADER and self._others():
            self._have_all_compare()

    def answer(self, asked: CopyPart) -> CopyPart | None:
        """What to tell another node or an operator; None: it may have a copy of this database."""
        if asked.compared:
            return self._told(asked.compared)
        if asked.resync:
            return self._take_copy()
        why = self.differs
        if self._doubt.is_suspect:
            why = why or "another program has written to its database, which is being compared"
        return CopyPart(refusal=why) if why else None

    def _told(self, index: int) -> CopyPart:
        """The digests as of this entry; without data while they are made."""
        if self._group.forming.is_left_out:
            return CopyPart(refusal="it waits to be let into the cluster")
        with self._lock:
            if index == self._failed[0]:
                return CopyPart(refusal=f"its comparison failed: {self._failed[1]}")
            if index not in self._known and (fault := self._group.applier_fault):
                return CopyPart(refusal=f"it has stopped applying: {fault}")
            if index not in self._known and index >= self._opened.applier.state.applied_index:
                return CopyPart()  # It comes to that.
            if index not in self._known:
                return CopyPart(refusal=f"it has made no comparison at entry {index}")
            digests = self._known[index]
        return CopyPart(data=b"" if digests is None else json.dumps(digests).encode())

    def _take_copy(self) -> CopyPart:
        if not self._group.cluster_id:
            # Its copy comes with its place, and it must not wait for another one.
            return CopyPart(refusal="it is in no cluster yet")
        if not self._others():
            return CopyPart(refusal="there is no other member to take a copy from")
        self._tell(self.resync)
        return CopyPart()

    def _tell(self, call: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # The loop is closed: the node has stopped without waiting.
            self._loop.call_soon_threadsafe(call, *arguments)

    @property
    def is_suspect(self) -> bool:
        """Whether another program has written to the database, and no comparison has told yet what it changed."""
        return self._doubt.is_suspect

    # -- in the thread that applies ----------------------------------------------------------------

    def _on_foreign_write(self) -> None:
        self._tell(self._suspect, self._opened.applier.state.applied_index)

    def _begin(self, index: int) -> None:
        """The database shows just this entry until this returns."""
        with self._lock:
            busy = sum(digests is None for digests in self._known.values())
            if busy >= AT_ONCE_MAX or self._stop.is_set():
                return
            self._known[index] = None
            while len(self._known) > KNOWN_MAX:
                del self._known[min(self._known)]
        connection = open_database(self._opened.database, for_applier=False)
        connection.execute("BEGIN")
        connection.execute("SELECT 1 FROM main.sqlite_master").fetchall()
        threading.Thread(
            target=self._run, args=(index, connection), name="raft-compare", daemon=True
        ).start()

    # -- in a thread of its own --------------------------------------------------------------------

    def _run(self, index: int, connection: sqlite3.Connection) -> None:
        try:
            with closing(connection):
                mine = digests_of(connection, self._pause)
            with self._lock:
                self._known[index] = mine
            different = self._compare(index, mine)
        except Exception as error:
            with self._lock:
                self._known.pop(index, None)
                self._failed = index, str(error)
            if not self._stop.is_set():
                logger.warning("A comparison of %s failed: %s", self._opened.database, error)
            return
        if different is not None and not self._stop.is_set():
            self._tell(self._on_compared, index, different)

    def _pause(self) -> None:
        """Leave the processor to the workers: a comparison is in no hurry."""
        if self._stop.wait(0.001):
            raise InterruptedError("this node is being stopped")

    def _compare(self, index: int, mine: Digests) -> list[str] | None:
        """Tables in which this node differs from most; None: the digests do not tell."""
        lines = Lines(self._opened.settings, self._group.name)
        said: list[Digests] = []
        if not (others := self._others()):
            return []  # What a cluster's only node has is right.
        for name, address in others:
            try:
                with closing(lines.to(name, address)) as line:
                    said.append(ask_digests(line, index, self._stop.wait))
            except OSError as error:
                logger.info("%s does not take part in a comparison: %s", name, error)
        odd = odd_tables(mine, said, suspect=self._doubt.is_suspect)
        if not odd and (unsure := odd_tables(mine, said, suspect=True)):
            logger.critical(
                "Group %s: at entry %d the nodes' databases differ in %s, and no majority tells which is right. On a "
                "machine whose database is wrong: manage.py raftctl resync.",
                self._group.name,
                index,
                ", ".join(unsure),
            )
            return None
        return odd if said else None

    def _others(self) -> list[tuple[str, Sequence[str]]]:
        forming = self._group.forming
        me = self._opened.settings.node_id
        return [(name, forming.addresses(name)) for name in sorted(forming.members) if name != me]

    # -- on the loop -------------------------------------------------------------------------------

    def _period_at(self, cluster_time_ms: int) -> int:
        """Which of the times between two comparisons that is; several databases do not begin at once."""
        every_ms = int(self._opened.settings.verify_hours * HOUR_MS)
        shift_ms = zlib.crc32(self._group.name.encode()) % max(every_ms, 1)
        return (cluster_time_ms + shift_ms) // every_ms if every_ms else 0

    def _have_all_compare(self) -> bool:
        """False: not all members' releases can yet."""
        if self._group.level < RESTORE_LEVEL:
            return False
        self._group.proposals.submit_own(Compare())
        return True

    def _remember(self, doubt: Doubt) -> None:
        if doubt != self._doubt:
            self._doubt = doubt
            # Rare enough for the loop to wait for the disk.
            write_doubt(self._opened.group_dir, doubt)

    def _suspect(self, applied_index: int) -> None:
        group, database = self._group, self._opened.database
        self._written_behind = applied_index
        if self._doubt.is_suspect or self.differs:
            return
        logger.warning(
            "Group %s: another program has written to %s. Only Django may do that: what it changed is not on the "
            "other nodes. The database is compared with theirs.",
            group.name,
            database,
        )
        if self._others():
            self._remember(replace(self._doubt, is_suspect=True))
            self._propose()

    def _propose(self) -> None:
        """Have all compare; again later, as long as nothing has come of it."""
        if self._doubt.is_suspect and not self._stop.is_set():
            self._propose_in(AGAIN_S if self._have_all_compare() else SOON_S)

    def _propose_in(self, delay_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(delay_s, self._propose)

    def _on_compared(self, index: int, different: list[str]) -> None:
        group, doubt = self._group, self._doubt
        if self._takes_copy:
            return
        if different:
            differs = f"its database differs from the other nodes' in {', '.join(different)}"
            copied_at = doubt.copied_at
            if self._opened.settings.auto_resync and not doubt.differs:
                # One copy, however often this node is stopped before it is here.
                copied_at = (*doubt.copies(now_ms := group.cluster_time_ms()), now_ms)
            # One that was found wrong is not suspected any more.
            self._remember(Doubt(differs=differs, copied_at=copied_at))
            self._leave_service()
        elif index > self._written_behind:
            self.equal_at = index
            logger.info("Group %s: at entry %d the database is as the others'", group.name, index)
            self._remember(replace(doubt, is_suspect=False, differs=""))
            if doubt.differs:  # A restore has made them equal.
                group.open_anew()
        else:
            self._propose_in(SOON_S)

    def _leave_service(self) -> None:
        """Until the database is another's copy: fetched now, or when an operator says so."""
        group, doubt = self._group, self._doubt
        if not self._opened.settings.auto_resync:
            self.differs = f"{doubt.differs}; {BY_HAND}"
        elif len(doubt.copies(group.cluster_time_ms())) > COPIES_MAX:
            self.differs = (
                f"{doubt.differs}, again after {COPIES_MAX} copies of another's within a day: find the program that "
                f"writes to it, or replace the disk; then {BY_HAND}"
            )
        else:
            self.differs = f"{doubt.differs}; it takes another's copy"
            self._take()
        group.leave_service(self.differs)

    def resync(self) -> None:
        """Take another member's copy, and be not ready until it is here."""
        self.differs = "it takes a copy of another node's database"
        self._take()

    def _take(self) -> None:
        self._takes_copy = True
        self._group.take_copy()


def digests_of(connection: sqlite3.Connection, pause: Callable[[], None]) -> Digests:
    """A digest of each table, the product's own included, and of what is declared."""
    # SQLite stores texts that are no UTF-8, too.
    connection.text_factory = partial(str, encoding="utf-8", errors="backslashreplace")
    declared = connection.execute(
        "SELECT type, name, sql FROM main.sqlite_master WHERE sql NOT NULL ORDER BY type, name"
    ).fetchall()
    digests = {SCHEMA: hashlib.sha256(repr(declared).encode()).hexdigest()}
    for name in [*user_tables(connection), *own_tables(connection)]:
        digests[name] = tables_digest(connection, [name], pause).hex()
    return digests


def ask_digests(line: Line, index: int, wait: Callable[[float], object]) -> Digests:
    """What a node says, once it has made them; `OSError` where it does not."""
    give_up_at = time.monotonic() + OTHERS_S
    while not (data := line.ask(CopyPart(compared=index)).data):
        if wait(LOOK_S) or time.monotonic() > give_up_at:
            raise OSError("it takes too long")
    digests: Digests = json.loads(data)
    return digests


def odd_tables(mine: Digests, said: Sequence[Digests], *, suspect: bool) -> list[str]:
    """Tables in which this node is not of the majority.

    Where there is none, because one other node has answered, the node to which another program wrote is the
    one that is wrong.
    """
    odd = []
    for name in sorted({*mine, *(name for each in said for name in each)}):
        votes = Counter([mine.get(name), *(each.get(name) for each in said)])
        own = votes[mine.get(name)]
        most = max(votes.values())
        if own < most or (len(votes) > 1 and own * 2 <= votes.total() and suspect):
            odd.append(name)
    return odd
