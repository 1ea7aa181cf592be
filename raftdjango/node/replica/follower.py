"""Takes a replica's entries and copies from one source after another, as `tree/` chooses them."""

from __future__ import annotations

import asyncio
import logging
import time
from functools import partial
from typing import TYPE_CHECKING, Protocol

from raftdjango.data_dir.divergence_marker import read_marker
from raftdjango.entries import FORMAT_VERSION
from raftdjango.fileio.transfer import CorruptedInTransit
from raftdjango.node.context import Part
from raftdjango.node.database.installing import Download, SnapshotUnconfirmed, partial_snapshots
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.signing import Signer
from raftdjango.node.replica.applied import decode_entries, size_of
from raftdjango.node.replica.channel import REPLICA, WINDOW_BYTES
from raftdjango.node.replica.clusters import Lineage
from raftdjango.node.replica.spool import Spool
from raftdjango.node.replica.uplink import SourceLost, Uplink
from raftdjango.wire.replica_pb2 import Follow, Frame, SourceInfo

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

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
    SourceInfo.GONE: "it no longer has the entries that this replica lacks",
    SourceInfo.BEHIND: "it is behind this replica",
    SourceInfo.FORKED: "it has other entries than this replica has applied",
}


class FollowerOwner(Protocol):
    """Who hears how following goes."""

    def on_failed(self, url: str, reason: str) -> None:
        """Find another source, which `set_source` then names."""

    def on_change(self) -> None:
        """Note that the replica has got or lost a source or a leader."""


class Follower(Part):
    """Follows sources for one group. It outlasts the openings, and runs during each."""

    def __init__(self, state: ReplicaState, relay: Relay, owner: FollowerOwner) -> None:
        self._state, self._relay, self._owner = state, relay, owner
        self._lineage = Lineage(state.directory)
        settings = state.settings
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
        """Apply the entries of one source after another, until the database is closed."""
        try:
            await self._apply_spool()
        except OSError as error:
            await self.on_fault(error)
        while not self._state.must_reopen.is_set():
            await self._with_source(self._follow)
            self.leave()

    async def fetch(self) -> None:
        """Download a copy. The stream stays, and `run` goes on with what has come meanwhile."""
        download = partial(self._download, Download(self._state))
        while not await self._with_source(download):
            self._state.download_progress = None
            self.reset()
        self._copied_at.append(time.monotonic())

    def on_fault(self, error: Exception) -> Awaitable[None]:
        """Note that the database cannot be written, and return a pause. Its disk may be full."""
        self._note_write_fault(error)
        self.reset()
        return asyncio.sleep(FAULT_PAUSE_S)

    def set_source(self, url: str | None) -> None:
        """Follow the node at this URL from now on."""
        self._url = url
        (self._has_url.set if url else self._has_url.clear)()
        self.leave()

    def leave(self, reason: str = "") -> None:
        """End the stream. With `why`, that is the fault of the source."""
        state, link, self._link = self._state, self._link, None
        if link is not None:
            link.leave(reason)
        if state.link is not None:
            state.link = None
            state.leaderless_since = state.leaderless_since or time.monotonic()
            self._relay.on_source_lost()
            self._owner.on_change()

    def reset(self) -> None:
        """End the stream, and drop the entries that have come with a copy."""
        self.leave()
        self._drop_spool()

    async def ask(self, url: str, report: bytes) -> bytes:
        """Send a report about the tree to any node, and return its answer or raise `OSError`."""
        if self._link is not None and self._link.url == url:
            return (await self._link.exchange(Frame(tree=report))).tree
        try:
            link = await self._connect(url)
        except SourceLost as lost:
            self._note_failure(url, f"{lost}".rstrip("."))
            raise
        try:
            return (await link.exchange(Frame(tree=report))).tree
        finally:
            link.leave("")

    def give_room(self) -> None:
        """Let the source send more entries, unless too many wait for the applier."""
        database = self._state.local
        has_room = database is not None and database.runner.pending_bytes < WINDOW_BYTES
        if self._link is not None and (has_room or self._spool is not None):
            self._link.give_room()

    def _pause_s(self) -> float:
        del self._copied_at[:-COPIES_MAX]
        if self._state.snapshot_needed and len(self._copied_at) == COPIES_MAX:
            return max(FAULT_PAUSE_S, self._copied_at[0] + COPIES_S - time.monotonic())
        return FAULT_PAUSE_S if self._state.fault else 0.0

    # -- one source ------------------------------------------------------------------------------

    async def _with_source(self, use: Callable[[Uplink], Awaitable[None]]) -> bool:
        """Connect to the chosen source unless a stream is open. Return whether `use` succeeds."""
        link, url = self._link, self._link.url if self._link else ""
        try:
            if link is None:
                await asyncio.sleep(self._pause_s())
                await self._has_url.wait()
                if not (url := self._url or ""):
                    return False
                link = self._link = await self._connect(url)
                link.on_frame, self._admitted = self._on_frame, asyncio.Future()
            if url == self._url:
                await use(link)
                return True
        except (SourceLost, CallFailed, CorruptedInTransit, SnapshotUnconfirmed) as lost:
            if reason := f"{lost}".rstrip("."):
                reason = reason if isinstance(lost, SourceLost) else f"it gives no copy: {reason}"
                self._note_failure(url, reason)
                self._owner.on_failed(url, reason)
        except OSError as error:
            self._note_write_fault(error)
        return False

    async def _connect(self, url: str) -> Uplink:
        state = self._state
        link = await Uplink.open(url, state.name, state.settings, self._signer)
        if reason := self._lineage.refusal(state.cluster_id, link.cluster_id):
            link.leave(reason)
            raise SourceLost(reason)
        return link

    async def _follow(self, link: Uplink) -> None:
        """Follow one source until the stream ends, which raises `SourceLost`."""
        state, database = self._state, self._state.local
        if database is None or state.must_reopen.is_set():
            return
        if not self._admitted.done():
            follow = Follow(name=state.machine, after=database.received)
            follow.mark_index, follow.mark = database.mark
            link.send(Frame(follow=follow))
            await link.wait_for(self._admitted)
        if link.ended.done():
            raise SourceLost(link.ended.result())
        name, index = state.facts.name, database.received.index
        logger.info(
            "Group %s: following %s (%s) from index %d on.", state.name, name, link.url, index
        )
        state.link, state.goal_index, state.fault = link, state.facts.commit_index, ""
        state.failures, self._was_gone = {}, False
        self._owner.on_change()
        await link.wait_for(link.ended)

    async def _download(self, download: Download, link: Uplink) -> None:
        state, self._spool = self._state, Spool(self._state.directory)
        visible_index = 0 if read_marker(state.directory).has_forked else state.applied_index
        begun = next(iter(partial_snapshots(state)), b"")
        link.send(Frame(follow=Follow(name=state.machine, visible_index=visible_index, mark=begun)))
        await link.wait_for(self._admitted)
        reason = state.snapshot_needed.reason if state.snapshot_needed else ""
        logger.info("Group %s: %s. Copying that of %s.", state.name, reason, link.url)
        state.fault, state.failures = "", {}
        while True:
            head = await download.request_snapshot(link, self._admitted.result())
            if shortage := download.describe_space_shortage(head):
                raise OSError(shortage)
            had_bytes = download.received
            try:
                await download.receive_snapshot(link, head)
            except CallFailed:  # The source has made a newer copy for another replica.
                continue
            except SourceLost as lost:
                if download.received <= had_bytes:
                    raise
                # Only this source can go on with the copy, so it gets another try.
                logger.info("Group %s: the copy has broken off: %s", state.name, lost)
                raise SourceLost from lost
            return

    async def _apply_spool(self) -> None:
        """Apply what has come with the copy, also if the source has been lost since."""
        while self._spool and (database := self._state.local):
            if has_room := database.runner.pending_bytes < WINDOW_BYTES:
                database.put(decode_entries(self._spool.pop()))
            await asyncio.sleep(0 if has_room else POLL_S)
        self._drop_spool()

    def _drop_spool(self) -> None:
        if self._spool is not None:
            self._spool.close()
            self._spool = None

    # -- its frames ------------------------------------------------------------------------------

    def _on_frame(self, link: Uplink, frame: Frame) -> None:
        match frame.WhichOneof("body"):
            case "entries":
                self._on_entries(link, frame.entries)
            case "relayed":
                self._relay.on_relayed(frame.relayed)
            case "source_info":
                if reason := self._judge(frame.source_info):
                    self.leave(reason)
                elif link is self._link:
                    self._take_facts(frame.source_info)

    def _on_entries(self, link: Uplink, message: Entries) -> None:
        if not self._admitted.done():
            self._admitted.set_result(message.after.index)
        entries = decode_entries(message)
        if self._spool is not None:
            self._spool.add(message)
        elif self._state.local is not None:
            self._state.local.put(entries)
        link.untaken_bytes += size_of(entries)
        self.give_room()

    def _take_facts(self, facts: SourceInfo) -> None:
        state = self._state
        before, state.facts = state.facts, facts
        if facts.cluster_time_ms:
            state.note_time(facts.cluster_time_ms)
        state.leaderless_since = (
            None if facts.leader else state.leaderless_since or time.monotonic()
        )
        if (before.leader, before.is_read_only) != (facts.leader, facts.is_read_only):
            self._owner.on_change()

    def _judge(self, facts: SourceInfo) -> str:
        """Return why the source is of no use, or "". Have a database replaced that is wrong."""
        state, refusal, mine = self._state, facts.error, self._state.cluster_id
        if refusal == SourceInfo.OUT_OF_SERVICE:
            return f"it is out of service: {facts.reason}"
        if facts.format_version > FORMAT_VERSION:
            self._note_fault(
                f"the cluster is of level {facts.format_version}, and this version of raftdjango knows "
                f"level {FORMAT_VERSION}. Upgrade this node"
            )
            return "it runs a later release"
        if mine and mine != facts.cluster_id and not self._lineage.has_left(mine):
            if reason := self._lineage.refusal(mine, facts.cluster_id):
                return reason
            if not (facts.leader and state.is_read_only):
                return "raftctl recover has parted its cluster from this one, which may still run"
            state.differs("its cluster was recovered", has_forked=True)
            self._lineage.leave(mine)
        elif refusal == SourceInfo.FORKED and facts.leader:
            state.differs("its cluster has gone back to an earlier state", has_forked=True)
        elif refusal == SourceInfo.GONE and self._was_gone:
            state.reopen(SnapshotNeeded("its sources no longer have the entries that it lacks"))
        elif refusal:
            self._was_gone |= refusal == SourceInfo.GONE
            return REFUSALS.get(refusal, "it refuses")
        else:
            return ""
        self.leave()  # It is the database that is of no use, so the source is not to blame.
        return ""

    def _note_failure(self, url: str, reason: str) -> None:
        failures = self._state.failures
        if failures.pop(url, None) != reason and self._state.link is None:
            logger.warning("Group %s: %s is no source: %s.", self._state.name, url, reason)
        failures[url] = reason
        if len(failures) > FAILURES_MAX:
            del failures[next(iter(failures))]

    def _note_write_fault(self, error: Exception) -> None:
        self._copied_at.append(time.monotonic())
        self._note_fault(f"it cannot write its database: {str(error).rstrip('.')}")

    def _note_fault(self, fault: str) -> None:
        if self._state.fault != fault:
            logger.error("Group %s has stopped applying: %s.", self._state.name, fault)
        self._state.fault = fault
