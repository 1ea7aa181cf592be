"""Receive a replica's entries and snapshots from the source that the `tree` package selects."""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import deque
from functools import partial
from tempfile import TemporaryFile
from typing import TYPE_CHECKING, Protocol

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.formats.data_dir.divergence_marker import read_marker
from raftdjango.formats.entries import FORMAT_VERSION
from raftdjango.formats.wire.replica_pb2 import Entries, Follow, Frame, SourceInfo
from raftdjango.node.context import Component
from raftdjango.node.database.installing import Download, SnapshotUnconfirmed, partial_snapshots
from raftdjango.node.errors import SnapshotNeeded
from raftdjango.node.link.client import CallFailed, new_stream_timeout
from raftdjango.node.link.signing import Signer
from raftdjango.node.problems import with_reason
from raftdjango.node.replica.applied import decode_entries, flow_control_bytes
from raftdjango.node.replica.channel import REPLICA, WINDOW_BYTES
from raftdjango.node.replica.state import describe_source_failure
from raftdjango.node.replica.uplink import SourceLost, Uplink
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable
from raftdjango.utils.files.transfer import CorruptedInTransit

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from pathlib import Path

    from raftdjango.node.replica.relay import Relay
    from raftdjango.node.replica.state import ReplicaState

logger = logging.getLogger("raftdjango.node")

SPOOL_POLL_INTERVAL_S = 0.01
FAULT_RETRY_DELAY_S = 2.0
"""Delay before a replica retries after a local fault, such as a full disk."""
DOWNLOADS_MAX = 3
"""Maximum number of snapshot downloads per `DOWNLOAD_WINDOW_S`, to limit the load on the source."""
DOWNLOAD_WINDOW_S = 30.0
LISTED_FAILURES_MAX = 5
"""Maximum number of failed sources that are listed in the replica's status."""
REJECTION_REASONS = {
    SourceInfo.GONE: "The source no longer has the entries that this replica needs.",
    SourceInfo.BEHIND: "The source is behind this replica.",
    SourceInfo.FORKED: "The source's entries differ from those that this replica has applied.",
}

_SWITCH_ADVICE = (
    f"To follow the source's cluster, stop the replica, {instruction('set-aside', '--all')}, and "
    "start the replica again."
)


class FollowerOwner(Protocol):
    """The callbacks through which a `Follower` reports events."""

    def on_source_failed(self, url: str, reason: str) -> None:
        """Find a replacement for a failed source, and pass it to `Follower.set_source`."""

    def on_change(self) -> None:
        """Handle a change of the replica's source or of the known leader."""


class Follower(Component):
    """Follows the selected source of one group.

    The same instance is reused when the database is reopened, and `run` is called again each time.
    """

    def __init__(self, state: ReplicaState, relay: Relay, owner: FollowerOwner) -> None:
        self._state = state
        self._relay = relay
        self._owner = owner
        self._lineage = Lineage(state.directory)
        settings = state.settings
        self._signer = Signer(state.name, REPLICA, settings.secret, settings.secret_fallbacks)
        self._open_timeout = new_stream_timeout()
        self._source_url: str | None = None
        self._has_source_url = asyncio.Event()
        self._link: Uplink | None = None
        """The stream to the source. Unlike `state.link`, this is also set during a download."""
        self._admission: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        """A future that is resolved with the index after which the source will send entries."""
        self._spool: Spool | None = None
        self._download_times: list[float] = []
        """The times of recent downloads and write faults, which are used for rate limiting."""
        self._had_feed_gap = False
        """Whether a source has already reported that it no longer has the next entry. After a
        second such report, the replica downloads a snapshot."""

    async def run(self) -> None:
        """Apply entries from the source, reconnecting as needed, until the database is closed."""
        try:
            await self._apply_spool()
        except OSError as error:
            await self.on_fault(error)
        while not self._state.must_reopen.is_set():
            await self._with_source(self._follow)
            self.disconnect()

    async def fetch(self) -> None:
        """Download a snapshot.

        The stream remains open afterward, and `run` continues with the entries that arrived during
        the download.
        """
        download = partial(self._download, Download(self._state))
        while not await self._with_source(download):
            self._state.download_progress = None
            self.reset()
        self._download_times.append(time.monotonic())

    def on_fault(self, error: Exception) -> Awaitable[None]:
        """Record a database write error, and return an awaitable that delays the retry."""
        self._record_write_fault(error)
        self.reset()
        return asyncio.sleep(FAULT_RETRY_DELAY_S)

    def set_source(self, url: str | None) -> None:
        """Switch to the source at `url`, or stop following if `url` is None."""
        self._source_url = url
        if url:
            self._has_source_url.set()
        else:
            self._has_source_url.clear()
        self.disconnect()

    def disconnect(self, reason: str = "") -> None:
        """Close the stream to the source. Pass a reason only if the source is at fault."""
        state = self._state
        link = self._link
        self._link = None
        if link is not None:
            link.disconnect(reason)
        if state.link is not None:
            state.link = None
            if not state.leaderless_since:
                state.leaderless_since = time.monotonic()
            self._relay.on_source_lost()
            self._owner.on_change()

    def reset(self) -> None:
        """Close the stream and discard the entries that were spooled during a download."""
        self.disconnect()
        self._discard_spool()

    async def send_report(self, url: str, report: bytes) -> bytes:
        """Send a tree report to the node at `url` and return the response, or raise `OSError`."""
        if self._link is not None and self._link.url == url:
            response = await self._link.exchange(Frame(tree=report))
            return response.tree
        try:
            link = await self._connect(url)
        except SourceLost as error:
            self._record_failure(url, str(error))
            raise
        try:
            response = await link.exchange(Frame(tree=report))
            return response.tree
        finally:
            link.disconnect()

    def grant_credit(self) -> None:
        """Allow the source to send more entries, unless the applier's queue is full."""
        database = self._state.local
        has_capacity = database is not None and database.runner.pending_bytes < WINDOW_BYTES
        if self._link is not None and (has_capacity or self._spool is not None):
            self._link.grant_credit()

    def _reconnect_delay_s(self) -> float:
        del self._download_times[:-DOWNLOADS_MAX]
        if self._state.snapshot_needed and len(self._download_times) == DOWNLOADS_MAX:
            window_end = self._download_times[0] + DOWNLOAD_WINDOW_S
            return max(FAULT_RETRY_DELAY_S, window_end - time.monotonic())
        return FAULT_RETRY_DELAY_S if self._state.fault else 0.0

    # -- Using a source --------------------------------------------------------------------------

    async def _with_source(self, action: Callable[[Uplink], Awaitable[None]]) -> bool:
        """Call `action` with the stream to the selected source. Return True on success.

        Connect to the source first if no stream is open.
        """
        link = self._link
        url = link.url if link else ""
        try:
            if link is None:
                await asyncio.sleep(self._reconnect_delay_s())
                await self._has_source_url.wait()
                url = self._source_url or ""
                if not url:
                    return False
                link = await self._connect(url)
                self._link = link
                link.on_frame = self._on_frame
                self._admission = asyncio.Future()
            if url == self._source_url:
                await action(link)
                return True
        except (SourceLost, CallFailed, CorruptedInTransit, SnapshotUnconfirmed) as error:
            self._on_source_error(url, error)
        except OSError as error:
            self._record_write_fault(error)
        return False

    def _on_source_error(self, url: str, error: Exception) -> None:
        """Report that a source has failed. Errors with an empty message are ignored."""
        reason = str(error)
        if not reason:
            return
        if not isinstance(error, SourceLost):
            reason = with_reason("The source could not provide a snapshot.", reason)
        self._record_failure(url, reason)
        self._owner.on_source_failed(url, reason)

    async def _connect(self, url: str) -> Uplink:
        state = self._state
        with self._open_timeout.attempt(url) as timeout_s:
            link = await Uplink.open(url, state.name, state.settings, self._signer, timeout_s)
        if reason := self._lineage.rejection_reason(state.cluster_id, link.cluster_id):
            link.disconnect(reason)
            raise SourceLost(reason)
        return link

    async def _follow(self, link: Uplink) -> None:
        """Receive entries from one source until the stream closes, and then raise `SourceLost`."""
        state = self._state
        database = state.local
        if database is None or state.must_reopen.is_set():
            return
        if not self._admission.done():
            follow = Follow(name=state.machine, after=database.received)
            follow.mark_index, follow.mark = database.last_command
            link.send(Frame(follow=follow))
            await link.wait_for(self._admission)
        if link.close_reason.done():
            raise SourceLost(link.close_reason.result())
        logger.info(
            "Group %s is now following %s (%s) from index %d.",
            state.name,
            state.source_info.name,
            link.url,
            database.received.index,
        )
        state.link = link
        state.catch_up_index = state.source_info.commit_index
        state.fault = None
        state.failures = {}
        self._had_feed_gap = False
        self._owner.on_change()
        await link.wait_for(link.close_reason)

    async def _download(self, download: Download, link: Uplink) -> None:
        """Download a snapshot from one source, and spool the entries that arrive meanwhile."""
        state = self._state
        self._spool = Spool(state.directory)
        visible_index = 0 if read_marker(state.directory).has_forked else state.applied_index
        partial_digest = next(iter(partial_snapshots(state)), b"")
        follow = Follow(name=state.machine, visible_index=visible_index, mark=partial_digest)
        link.send(Frame(follow=follow))
        await link.wait_for(self._admission)
        reason = state.snapshot_needed.reason if state.snapshot_needed else ""
        message = with_reason(f"Downloading a snapshot from {link.url}.", reason)
        logger.info("Group %s: %s", state.name, message)
        state.fault = None
        state.failures = {}
        await self._transfer_snapshot(download, link)

    async def _transfer_snapshot(self, download: Download, link: Uplink) -> None:
        while True:
            header = await download.request_snapshot(link, self._admission.result())
            if shortage := download.describe_space_shortage(header):
                raise OSError(shortage)
            received_before = download.received
            try:
                await download.receive_snapshot(link, header)
            except CallFailed:  # The source has created a newer snapshot for another replica.
                continue
            except SourceLost as error:
                if download.received <= received_before:
                    raise
                # Only this source can resume the download. Raise the error without a message so
                # that the replica retries the same source.
                message = with_reason("The snapshot download was interrupted.", str(error))
                logger.info("Group %s: %s", self._state.name, message)
                raise SourceLost from error
            return

    async def _apply_spool(self) -> None:
        """Apply the entries that were spooled during the download, even if the source is lost."""
        while self._spool and (database := self._state.local):
            if database.runner.pending_bytes < WINDOW_BYTES:
                database.enqueue(decode_entries(self._spool.pop()))
                await asyncio.sleep(0)
            else:
                await asyncio.sleep(SPOOL_POLL_INTERVAL_S)
        self._discard_spool()

    def _discard_spool(self) -> None:
        if self._spool is not None:
            self._spool.close()
            self._spool = None

    # -- Frames from the source ------------------------------------------------------------------

    def _on_frame(self, link: Uplink, frame: Frame) -> None:
        match frame.WhichOneof("body"):
            case "entries":
                self._on_entries(link, frame.entries)
            case "relayed":
                self._relay.on_relayed(frame.relayed)
            case "source_info":
                if reason := self._check_source(frame.source_info):
                    self.disconnect(reason)
                elif link is self._link:
                    self._record_source_info(frame.source_info)

    def _on_entries(self, link: Uplink, message: Entries) -> None:
        if not self._admission.done():
            self._admission.set_result(message.after.index)
        entries = decode_entries(message)
        if self._spool is not None:
            self._spool.add(message)
        elif self._state.local is not None:
            self._state.local.enqueue(entries)
        link.uncredited_bytes += flow_control_bytes(entries)
        self.grant_credit()

    def _record_source_info(self, info: SourceInfo) -> None:
        state = self._state
        previous = state.source_info
        state.source_info = info
        if info.cluster_time_ms:
            state.record_cluster_time(info.cluster_time_ms)
        if info.leader:
            state.leaderless_since = None
        elif not state.leaderless_since:
            state.leaderless_since = time.monotonic()
        if previous.leader != info.leader or previous.is_read_only != info.is_read_only:
            self._owner.on_change()

    def _check_source(self, info: SourceInfo) -> str | None:
        """Return the reason why the source is unusable, or None if the source is not at fault.

        If `info` shows that the local database must be replaced, request a snapshot, disconnect
        and return None.
        """
        if info.error == SourceInfo.OUT_OF_SERVICE:
            return with_reason("The source is out of service.", info.reason)
        if info.format_version > FORMAT_VERSION:
            self._record_fault(
                f"The cluster uses format version {info.format_version}, but this release of "
                f"raftdjango supports only versions up to {FORMAT_VERSION}. Upgrade this node."
            )
            return "The source is running a newer release of raftdjango."
        own_id = self._state.cluster_id
        # The source may have joined a cluster since the handshake.
        if reason := self._lineage.rejection_reason(own_id, info.cluster_id):
            return reason
        if own_id and own_id != info.cluster_id and not self._lineage.has_left(own_id):
            return self._handle_other_cluster(info)
        if info.error:
            return self._handle_rejection(info)
        return None

    def _handle_other_cluster(self, info: SourceInfo) -> str | None:
        """Switch to the source's cluster, or return the reason why switching is unsafe."""
        state = self._state
        own_id = state.cluster_id
        if not (info.leader and state.is_read_only):
            return (
                "The source belongs to a new cluster that was created by raftctl recover, but this "
                "replica's original cluster may still be running."
            )
        state.mark_diverged("The cluster was recovered with raftctl recover.", has_forked=True)
        self._lineage.leave(own_id)
        self.disconnect()
        return None

    def _handle_rejection(self, info: SourceInfo) -> str | None:
        """Request a snapshot if one is needed. Otherwise, return the reason for the rejection."""
        state = self._state
        if info.error == SourceInfo.FORKED and info.leader:
            state.mark_diverged("The cluster has reverted to an earlier state.", has_forked=True)
        elif info.error == SourceInfo.GONE and self._had_feed_gap:
            state.reopen(
                SnapshotNeeded("The sources no longer have the entries that this replica needs.")
            )
        else:
            if info.error == SourceInfo.GONE:
                self._had_feed_gap = True
            return REJECTION_REASONS.get(info.error, "The source rejected this replica.")
        self.disconnect()
        return None

    def _record_failure(self, url: str, reason: str) -> None:
        failures = self._state.failures
        previous_reason = failures.pop(url, None)
        if previous_reason != reason and self._state.link is None:
            logger.warning("Group %s: %s", self._state.name, describe_source_failure(url, reason))
        failures[url] = reason
        if len(failures) > LISTED_FAILURES_MAX:
            oldest_url = next(iter(failures))
            del failures[oldest_url]

    def _record_write_fault(self, error: Exception) -> None:
        self._download_times.append(time.monotonic())
        self._record_fault(with_reason("The replica cannot write to its database.", str(error)))

    def _record_fault(self, fault: str) -> None:
        if self._state.fault != fault:
            logger.error("Group %s has stopped applying entries. %s", self._state.name, fault)
        self._state.fault = fault


class Spool:
    """A queue of `Entries` messages that is backed by an anonymous temporary file.

    The entries are stored on the replica's disk so that the source does not have to retain its log
    for the duration of a slow download.
    """

    def __init__(self, directory: Path) -> None:
        self._file = TemporaryFile(dir=directory)  # noqa: SIM115 - closed by `close`
        self._sizes: deque[int] = deque()
        self._read_offset = 0

    def __len__(self) -> int:
        return len(self._sizes)

    def add(self, entries: Entries) -> None:
        """Append a message to the queue. Raise `OSError` if it cannot be written."""
        data = entries.SerializeToString()
        self._file.write(data)
        self._file.flush()
        self._sizes.append(len(data))

    def pop(self) -> Entries:
        """Remove and return the oldest message."""
        size = self._sizes.popleft()
        data = os.pread(self._file.fileno(), size, self._read_offset)
        self._read_offset += size
        return Entries.FromString(data)

    def close(self) -> None:
        """Close the temporary file, which frees its disk space."""
        self._file.close()


class Lineage:
    """A persistent record of the clusters that a replica has left.

    A replica may follow its own cluster, or a successor created by `raftctl recover`.
    After switching to a recovered cluster, the replica never returns to the previous cluster,
    because any members of that cluster that come back online have outdated data.
    """

    def __init__(self, group_dir: Path) -> None:
        self._path = group_dir / layout.FORMER_CLUSTERS
        self._former_ids = set(self._path.read_text().split()) if self._path.exists() else set()

    def has_left(self, cluster_id: bytes) -> bool:
        """Return whether the replica has switched from the given cluster to a recovered cluster."""
        return cluster_id.hex() in self._former_ids

    def leave(self, cluster_id: bytes) -> None:
        """Record that the replica must never follow the given cluster again."""
        self._former_ids.add(cluster_id.hex())
        text = "".join(f"{former_id}\n" for former_id in sorted(self._former_ids))
        durable.write_atomically(self._path, text)

    def rejection_reason(self, own_id: bytes | None, source_id: bytes) -> str | None:
        """Return the reason why the replica must not follow a source, or None if it may.

        `own_id` and `source_id` are the cluster ids of the replica and of the source.
        """
        if self.has_left(source_id):
            return (
                f"The source belongs to cluster {source_id.hex()}, but this replica has already "
                f"switched from that cluster to a recovered cluster. {_SWITCH_ADVICE}"
            )
        if not own_id or not source_id or own_id == source_id:
            return None
        if own_id[-ORIGIN_BYTES:] != source_id[-ORIGIN_BYTES:]:
            return (
                f"The source belongs to cluster {source_id.hex()}, but this replica belongs to "
                f"cluster {own_id.hex()}. {_SWITCH_ADVICE}"
            )
        if recovery_count(source_id) <= recovery_count(own_id):
            return (
                f"The source belongs to cluster {source_id.hex()}, which was not recovered from "
                f"this replica's cluster ({own_id.hex()}). {_SWITCH_ADVICE}"
            )
        return None
