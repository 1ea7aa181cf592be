"""Keeps a replica's database in step with the cluster's, through one source after another.

`Follower.run` has the whole life of a group: it opens the database, connects to the source that
`node/replica/tree/` has chosen, takes a copy if it needs one, and applies entries until the source is lost.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.entries import LEVEL
from raftdjango.node.errors import StartRefused
from raftdjango.node.link.signing import Signer
from raftdjango.node.replica.applied import decode_entries, size_of
from raftdjango.node.replica.channel import REPLICA, WINDOW_BYTES
from raftdjango.node.replica.clusters import Lineage
from raftdjango.node.replica.copying import Spool, download
from raftdjango.node.replica.database import GONE_BACK, RECOVERED
from raftdjango.node.replica.uplink import SourceLost, Uplink
from raftdjango.wire.replica_pb2 import Follow, Frame, SourceFacts

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.conf import Settings
    from raftdjango.node.replica.database import ReplicaDatabase
    from raftdjango.node.replica.relay import Relay
    from raftdjango.node.replica.state import ReplicaState
    from raftdjango.wire.replica_pb2 import Entries

logger = logging.getLogger("raftdjango.node")

POLL_S = 0.01
FAULT_PAUSE_S = 2.0
"""The pause before a replica with a fault, such as a full disk, tries again."""
COPIES_MAX, COPIES_S = 3, 30.0
"""A replica tries at most so many copies within this time. More would only load its source."""
FAILURES_MAX = 5
REFUSALS = {
    SourceFacts.GONE: "it no longer has the entries that this replica lacks",
    SourceFacts.BEHIND: "it is behind this replica",
    SourceFacts.FORKED: "it has other entries than this replica has applied",
}


class Follower:
    """Follows sources for one group. Used only on the event loop."""

    def __init__(
        self,
        settings: Settings,
        state: ReplicaState,
        database: ReplicaDatabase,
        relay: Relay,
        *,
        on_failed: Callable[[str, str], None],
        on_change: Callable[[], None],
    ) -> None:
        """`on_failed(url, why)` asks for another source, which `set_source` then names.

        `on_change` is called when the replica has got or lost a source or a leader.
        """
        self._settings = settings
        self._state = state
        self._database = database
        self._relay = relay
        self._on_failed = on_failed
        self._on_change = on_change
        self._folder = settings.group_dir(state.name)
        self._lineage = Lineage(self._folder)
        self._signer = Signer(state.name, REPLICA, settings.secret, settings.secret_fallbacks)
        self._url: str | None = None
        self._has_url = asyncio.Event()
        self._link: Uplink | None = None
        """The stream to the source, also while a copy is taken through it."""
        self._admitted: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """Gets the index after which the source sends entries."""
        self._spool: Spool | None = None
        self._copied_at: list[float] = []
        self._was_gone = False
        """Whether the last source no longer had the next entry."""

    async def run(self) -> None:
        """Follow the cluster until this task is cancelled."""
        state, database = self._state, self._database
        while True:
            await asyncio.sleep(self._pause_s())
            url = ""
            try:
                if database.runner is None:
                    await database.close()
                    if not state.needs_copy:
                        database.open()
                await self._has_url.wait()
                if url := self._url or "":
                    await self._follow(url)
            except SourceLost as lost:
                if why := f"{lost}".rstrip("."):
                    self._note_failure(url, why)
                    self._on_failed(url, why)
            except (OSError, sqlite3.Error, StartRefused) as error:  # Most likely a full disk.
                self._copied_at.append(time.monotonic())
                self._note_fault(f"it cannot write its database: {str(error).rstrip('.')}")
            finally:
                self.leave()

    def set_source(self, url: str | None) -> None:
        """Follow the node at this URL from now on."""
        self._url = url
        (self._has_url.set if url else self._has_url.clear)()
        self.leave()

    def leave(self, why: str = "") -> None:
        """End the stream. With `why`, that is the fault of the source."""
        state, link, self._link = self._state, self._link, None
        if link is not None:
            link.leave(why)
        if state.link is not None:
            state.link = None
            state.leaderless_since = state.leaderless_since or time.monotonic()
            self._relay.on_source_lost()
            self._on_change()

    async def ask(self, url: str, report: bytes) -> bytes:
        """Send a report about the tree to any node, and return its answer or raise `OSError`."""
        if self._link is not None and self._link.url == url:
            return (await self._link.call(Frame(tree=report))).tree
        try:
            link = await self._connect(url)
        except SourceLost as lost:
            self._note_failure(url, f"{lost}".rstrip("."))
            raise
        try:
            return (await link.call(Frame(tree=report))).tree
        finally:
            link.leave("")

    def give_room(self) -> None:
        """Let the source send more entries, unless too many wait for the applier."""
        runner = self._database.runner
        has_room = runner is not None and runner.pending_bytes < WINDOW_BYTES
        if self._link is not None and (has_room or self._spool is not None):
            self._link.give_room()

    def _pause_s(self) -> float:
        del self._copied_at[:-COPIES_MAX]
        if self._state.needs_copy and len(self._copied_at) == COPIES_MAX:
            return max(FAULT_PAUSE_S, self._copied_at[0] + COPIES_S - time.monotonic())
        return FAULT_PAUSE_S if self._state.fault else 0.0

    # -- one source ------------------------------------------------------------------------------

    async def _connect(self, url: str) -> Uplink:
        link = await Uplink.open(url, self._state.name, self._settings, self._signer)
        if why := self._lineage.refusal(self._state.applied.cluster_id, link.cluster_id):
            link.leave(why)
            raise SourceLost(why)
        return link

    async def _follow(self, url: str) -> None:
        """Follow one source until the stream ends, which raises `SourceLost`."""
        state, database = self._state, self._database
        link = self._link = await self._connect(url)
        if url != self._url or not (state.needs_copy or database.runner):
            return
        link.on_frame, self._admitted = self._on_frame, asyncio.get_running_loop().create_future()
        if state.needs_copy:
            await self._take_copy(link)
        else:
            follow = Follow(name=state.machine, after=database.received, mark=database.mark)
            link.send(Frame(follow=follow))
            await link.wait_for(self._admitted)
        if link.ended.done():
            raise SourceLost(link.ended.result())
        if database.runner is None:  # The copy was unusable.
            return
        name, index = state.facts.name, database.received.index
        logger.info("Group %s: following %s (%s) from index %d on.", state.name, name, url, index)
        state.link, state.goal_index, state.fault = link, state.facts.commit_index, ""
        state.failures, self._was_gone = {}, False
        self._on_change()
        await link.wait_for(link.ended)

    async def _take_copy(self, link: Uplink) -> None:
        """Replace the database with the source's, and apply the entries that came meanwhile."""
        state, database, path = self._state, self._database, self._folder / "copy.taken"
        await database.close()
        try:
            with closing(Spool(self._folder)) as self._spool:
                shown_index = 0 if database.has_forked else state.applied.applied_index
                link.send(Frame(follow=Follow(name=state.machine, shown_index=shown_index)))
                await link.wait_for(self._admitted)
                logger.info(
                    "Group %s: %s. Copying that of %s.", state.name, state.needs_copy, link.url
                )
                state.fault, state.failures = "", {}
                await download(link, path, database.path, self._admitted.result())
                await database.install(path)
                self._copied_at.append(time.monotonic())
                while self._spool and (runner := database.runner) is not None:
                    if has_room := runner.pending_bytes < WINDOW_BYTES:
                        database.put(decode_entries(self._spool.pop()))
                    await asyncio.sleep(0 if has_room else POLL_S)
        finally:
            self._spool = None
            await asyncio.to_thread(remove_database, path)

    # -- its frames ------------------------------------------------------------------------------

    def _on_frame(self, link: Uplink, frame: Frame) -> None:
        match frame.WhichOneof("body"):
            case "entries":
                self._on_entries(link, frame.entries)
            case "relayed":
                self._relay.on_relayed(frame.relayed)
            case "facts":
                if why := self._judge(frame.facts):
                    self.leave(why)
                elif link is self._link:
                    self._take_facts(frame.facts)

    def _on_entries(self, link: Uplink, message: Entries) -> None:
        if not self._admitted.done():
            self._admitted.set_result(message.after.index)
        entries = decode_entries(message)
        if self._spool is not None:
            self._spool.add(message)
        else:
            self._database.put(entries)
        link.untaken_bytes += size_of(entries)
        self.give_room()

    def _take_facts(self, facts: SourceFacts) -> None:
        state = self._state
        before, state.facts = state.facts, facts
        if facts.cluster_time_ms:
            state.note_time(facts.cluster_time_ms)
        state.leaderless_since = (
            None if facts.leader else state.leaderless_since or time.monotonic()
        )
        if (before.leader, before.is_read_only) != (facts.leader, facts.is_read_only):
            self._on_change()

    def _judge(self, facts: SourceFacts) -> str:
        """Return why the source is of no use, or "". Have a database replaced that is wrong."""
        state, database, refusal = self._state, self._database, facts.refusal
        mine = state.applied.cluster_id
        if refusal == SourceFacts.OUT_OF_SERVICE:
            return f"it is out of service: {facts.reason}"
        if facts.level > LEVEL:
            self._note_fault(
                f"the cluster is of level {facts.level}, and this version of raftdjango knows "
                f"level {LEVEL}. Upgrade this node"
            )
            return "it runs a later release"
        if mine and mine != facts.cluster_id and not self._lineage.has_left(mine):
            if why := self._lineage.refusal(mine, facts.cluster_id):
                return why
            if not (facts.leader and state.is_read_only):
                return "raftctl recover has parted its cluster from this one, which may still run"
            database.differs(RECOVERED)
            self._lineage.leave(mine)
        elif refusal == SourceFacts.FORKED and facts.leader:
            database.differs(GONE_BACK)
        elif refusal == SourceFacts.GONE and self._was_gone:
            database.stop("its sources no longer have the entries that it lacks")
        elif refusal:
            self._was_gone |= refusal == SourceFacts.GONE
            return REFUSALS.get(refusal, "it refuses")
        return ""

    def _note_failure(self, url: str, why: str) -> None:
        failures = self._state.failures
        if failures.pop(url, None) != why and self._state.link is None:
            logger.warning("Group %s: %s is no source: %s.", self._state.name, url, why)
        failures[url] = why
        if len(failures) > FAILURES_MAX:
            del failures[next(iter(failures))]

    def _note_fault(self, fault: str) -> None:
        if self._state.fault != fault:
            logger.error("Group %s has stopped applying: %s.", self._state.name, fault)
        self._state.fault = fault
