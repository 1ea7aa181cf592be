"""Compares a replica's database with its source's, whenever the members compare theirs.

A source gives its digests only once its own comparison has confirmed them. So where they differ,
the replica is wrong, and takes a copy.
"""

from __future__ import annotations

import asyncio
import json
import logging
import sqlite3
import threading
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.applier import open_database
from raftdjango.client import proposal_ids
from raftdjango.client.damage_report import report_damage
from raftdjango.entries import Command, Compare, encode_command
from raftdjango.node.database.comparing import (
    PEER_TIMEOUT_S,
    POLL_S,
    RETRY_S,
    RETRY_SOON_S,
    digests_of,
)
from raftdjango.node.database.divergence_marker import DivergenceMarker, read_marker, write_marker
from raftdjango.node.replica.uplink import SourceLost
from raftdjango.sql.integrity import find_damage
from raftdjango.wire.peer_pb2 import CopyPart
from raftdjango.wire.worker_pb2 import Propose, Request

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from raftdjango.applier import Applier
    from raftdjango.node.replica.state import ReplicaState

logger = logging.getLogger("raftdjango.node")

PROPOSE_MS = 10_000


class Comparer:
    """Runs one comparison at a time. Used on the event loop, unless a method says otherwise."""

    def __init__(
        self,
        state: ReplicaState,
        database: Path,
        group_dir: Path,
        *,
        send: Callable[[Request], None],
        on_different: Callable[[str], None],
    ) -> None:
        self._state = state
        self._database = database
        self._group_dir = group_dir
        self._send = send
        self._on_different = on_different
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        self._stop = threading.Event()
        self._index = 0
        """The entry of the comparison that is running, or 0."""
        self.confirmed: tuple[int, Mapping[str, str]] = 0, {}
        """The entry and the digests of the last comparison that found the database equal."""
        self.suspect_after: int | None = None
        """If another program may have written to the database: the applied index at that time."""
        self._propose_at, self._pause_s = 0.0, RETRY_SOON_S

    def watch(self, applier: Applier) -> None:
        """Begin anew with the applier of a database that was just opened."""
        self.stop()
        self._stop, self._index = threading.Event(), 0
        is_suspect = read_marker(self._group_dir).is_suspect
        self.suspect_after = applier.state.applied_index if is_suspect else None
        applier.on_compare = self._on_compare
        applier.on_foreign_write = lambda: self._post(self._suspect, applier.state.applied_index)

    def stop(self) -> None:
        """Give the running comparison up."""
        self._stop.set()
        if self._task is not None:
            self._task.cancel()

    def tick(self) -> None:
        """While the database is suspect, ask the cluster for a comparison."""
        is_due = self._state.link and not self._index and time.monotonic() >= self._propose_at
        if self.suspect_after is not None and is_due:
            self._propose_at = time.monotonic() + self._pause_s
            self._pause_s = min(2 * self._pause_s, RETRY_S)  # All machines read all their rows.
            proposal_id = proposal_ids.next()
            command = Command(proposal_id, self._state.cluster_time_ms() + PROPOSE_MS, Compare())
            propose = Propose(proposal_id=proposal_id, command=encode_command(command))
            self._send(Request(timeout_ms=PROPOSE_MS, propose=propose))

    def answer(self, index: int) -> CopyPart:
        """Answer another replica's request for digests, in a thread. Nothing means "ask again"."""
        running, (confirmed, digests) = self._index, self.confirmed
        if index == confirmed:
            return CopyPart(data=json.dumps(digests).encode())
        if index == running or index > self._state.applied.applied_index:
            return CopyPart()
        return CopyPart(refusal=f"it has made no comparison at entry {index}")

    def _post(self, call: Callable[..., None], *arguments: object) -> None:
        with suppress(RuntimeError):  # The node has stopped and closed its event loop.
            self._loop.call_soon_threadsafe(call, *arguments)

    def _suspect(self, applied_index: int) -> None:
        if self._stop.is_set():
            return
        if self.suspect_after is None:
            logger.warning(
                "Group %s: another program may have written to %s. Only Django may do that. The "
                "database is compared with the cluster's.",
                self._state.name,
                self._database,
            )
            write_marker(self._group_dir, DivergenceMarker(is_suspect=True))
        self.suspect_after = applied_index

    def _on_compare(self, index: int) -> None:
        """In the thread that applies: begin a read transaction as of this entry."""
        if not self._index and not self._stop.is_set():
            self._index = index
            connection = open_database(self._database, for_applier=False)
            connection.execute("BEGIN")
            connection.execute("SELECT 1 FROM main.sqlite_master").fetchall()
            self._post(self._begin, index, connection, self._stop)

    def _begin(self, index: int, connection: sqlite3.Connection, stop: threading.Event) -> None:
        if stop.is_set():
            connection.close()
        else:
            self._task = asyncio.create_task(self._compare(index, connection, stop))

    async def _compare(
        self, index: int, connection: sqlite3.Connection, stop: threading.Event
    ) -> None:
        try:
            mine = await asyncio.to_thread(self._digests, connection, stop)
            theirs = await self._digests_of_source(index)
        except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
            logger.warning("A comparison of %s failed: %s", self._database, error)
        else:
            if odd := [
                name for name in sorted({*mine, *theirs}) if mine.get(name) != theirs.get(name)
            ]:
                self._on_different(f"its database differs from the cluster's in {', '.join(odd)}")
            else:
                self._on_equal(index, mine)
        self._index = 0

    def _digests(self, connection: sqlite3.Connection, stop: threading.Event) -> Mapping[str, str]:
        def pause() -> None:
            if stop.wait(0.001):
                raise InterruptedError("the database is being closed")

        with closing(connection):
            if finding := find_damage(connection):
                report_damage(self._group_dir)
                raise OSError(f"it is damaged ({finding})")
            return digests_of(connection, pause)

    async def _digests_of_source(self, index: int) -> Mapping[str, str]:
        give_up_at = time.monotonic() + PEER_TIMEOUT_S
        while time.monotonic() < give_up_at:
            if (link := self._state.link) is not None:
                with suppress(SourceLost):  # The next source has digests, too.
                    answer = await link.ask(CopyPart(compared=index))
                    if answer.refusal:
                        raise OSError(f"{link.url}: {answer.refusal}")
                    if answer.data:
                        return dict(json.loads(answer.data))
            await asyncio.sleep(POLL_S)
        raise OSError("the source gives no digests")

    def _on_equal(self, index: int, digests: Mapping[str, str]) -> None:
        logger.info("Group %s: at entry %d the database is the cluster's", self._state.name, index)
        self.confirmed = index, digests
        if self.suspect_after is not None and index > self.suspect_after:
            self.suspect_after, self._pause_s = None, RETRY_SOON_S
            write_marker(self._group_dir, DivergenceMarker())
