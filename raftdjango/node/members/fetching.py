"""Sends join requests to the members of a cluster and downloads snapshots from them.

`plans.py` determines which of these steps a machine needs. The rules that members apply to a join
request are in `admission.py`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from raftcore.codec import decode_snapshot_meta
from raftcore.errors import Malformed
from raftdjango.formats.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.formats.entries import FORMAT_VERSION, member_name
from raftdjango.formats.wire.peer_pb2 import Join
from raftdjango.node.database.installing import (
    Download,
    SnapshotUnconfirmed,
    delete_downloads,
    partial_snapshots,
)
from raftdjango.node.errors import NodeRemoved
from raftdjango.node.link.calls import INITIAL_MEMBER_CODE, GetSnapshot, JoinCluster
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import NOT_MEMBER_CODES, removed
from raftdjango.node.members.versions import version_warnings, versions
from raftdjango.node.problems import ProblemKind, join_sentences, with_reason
from raftdjango.node.tasks import offload
from raftdjango.utils.files.space import is_full
from raftdjango.utils.files.transfer import CorruptedInTransit

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.formats.wire.peer_pb2 import CallEnvelope
    from raftdjango.node.context import Context
    from raftdjango.node.link.remote import Remote

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

RESPONSE_TIMEOUT_S = 10.0
RETRY_DELAY_S = 0.5
"""Delay before trying again after a request has failed on every member."""
_WRONG_CLUSTER_MESSAGE = "The node belongs to a different cluster."


@dataclass(frozen=True, slots=True)
class Admitted:
    """This machine is now a member and needs a snapshot."""

    index: int
    """The log index that the snapshot must include."""


@dataclass(frozen=True, slots=True)
class AlreadyMember:
    """This machine is one of the initial members and will receive the log from the leader."""


@dataclass(frozen=True, slots=True)
class NotAdmitted:
    """Every member rejected the request or was unreachable. See `context.wait_reason`."""


class Fetcher:
    """Sends requests to each member in turn and reports the errors in `context.wait_reason`."""

    def __init__(
        self, context: Context, members: Iterable[MemberRow], identity_dir: Path | None = None
    ) -> None:
        """Prepare to contact the nodes in `NODES`, followed by any other nodes in `members`.

        `identity_dir` contains the identity to use for the requests. It defaults to the group's
        directory.
        """
        self._context = context
        self._identity_dir = identity_dir or context.directory
        self.identity = open_identity(
            self._identity_dir, group=context.name, node_id=context.machine
        )
        self._caller = Caller.of_machine(context.settings, context.name, self.identity)
        self._urls_by_member = {name: [url] for name, url in context.settings.nodes.items()}
        for row in members:
            self._urls_by_member.setdefault(member_name(row.node_id), []).append(row.url)
        self._urls_by_member.pop(context.machine, None)
        self._download = Download(context)
        self._was_admitted_before = False
        """Whether this machine was already admitted before the raftnode last restarted."""
        self._errors_by_member: dict[str, str] = {}
        """The most recent error from each member."""
        self._logged_errors: dict[tuple[str, str], str] = {}
        """The most recently logged error, keyed by member name and URL."""

    async def join(self, request: Join) -> Admitted | AlreadyMember:
        """Retry the join request until a member accepts it."""
        if not request.replaces and not request.is_empty:
            logger.info(
                "Requesting to join the cluster through %s. If the cluster does not exist yet, "
                "start its initial nodes without --join.",
                ", ".join(self._urls_by_member),
            )
        while True:
            result = await self.try_join(request)
            if not isinstance(result, NotAdmitted):
                return result
            await asyncio.sleep(RETRY_DELAY_S)

    async def try_join(self, request: Join) -> Admitted | AlreadyMember | NotAdmitted:
        """Send the join request to each member in turn until a member accepts it."""
        complete_request = Join(versions=versions(), format_version=FORMAT_VERSION)
        complete_request.MergeFrom(request)
        # If the machine was started without `--join`, `Bootstrap` logs the errors instead.
        failure_message = None if request.is_empty else "Could not join the cluster through {name}."
        result = await self._try_members(
            partial(self._join_through, complete_request), failure_message
        )
        return NotAdmitted() if result is None else result

    async def fetch(self, index_min: int) -> tuple[SnapshotMeta, bytes]:
        """Download a snapshot taken at `index_min` or later.

        Return the snapshot's metadata and its encoded history.
        """
        download = partial(self._download_from, index_min)
        failure_message = "Could not download a snapshot from {name}."
        while (result := await self._try_members(download, failure_message)) is None:
            await asyncio.sleep(RETRY_DELAY_S)
        return result

    async def _try_members(
        self, send_request: Callable[[str, Remote], Awaitable[T]], failure_message: str | None
    ) -> T | None:
        """Call `send_request` for each member and return the first result, or None if all fail.

        `failure_message` is logged before each new error, with `{name}` replaced by the member's
        name. If it is None, errors are not logged.
        """
        for name, urls in list(self._urls_by_member.items()):
            try:
                with self._caller.at(name, urls, RESPONSE_TIMEOUT_S) as member:
                    result = await send_request(name, member)
            except (CallFailed, CorruptedInTransit, SnapshotUnconfirmed, Malformed) as error:
                reason = str(error)
            except OSError as error:
                if not is_full(error, self._context.directory):
                    raise
                # The next attempt waits until enough disk space is available.
                reason = "This machine's disk is full."
            else:
                # Prefer this member for the download. A member that has just admitted this machine
                # is known to have applied the entry that the snapshot must include.
                self._prefer_member(name)
                return result
            if failure_message and self._logged_errors.get((name, urls[0])) != reason:
                self._logged_errors[name, urls[0]] = reason
                logger.warning("%s", with_reason(failure_message.format(name=name), reason))
            # Rotate the addresses, because a different machine with the same name may have
            # responded at this address.
            urls.append(urls.pop(0))
            self._report_error(name, reason)
        return None

    def _prefer_member(self, name: str) -> None:
        """Move a member to the front of the order in which the members are tried."""
        self._urls_by_member = {name: self._urls_by_member[name]} | self._urls_by_member

    def _report_error(self, name: str, reason: str) -> None:
        """Add a member's error to `wait_reason`, grouping members that have the same error."""
        self._errors_by_member[name] = reason
        names_by_error: dict[str, list[str]] = {}
        for member, error in self._errors_by_member.items():
            names_by_error.setdefault(error, []).append(member)
        failures = [
            with_reason(f"The last request to {', '.join(names)} failed.", error)
            for error, names in names_by_error.items()
        ]
        self._context.wait_reason = join_sentences(*failures)
        self._context.download_progress = None

    async def _wait_for_space(self, header: CallEnvelope) -> None:
        context = self._context
        if shortage := self._download.describe_space_shortage(header):
            logger.warning("%s", shortage)
        while shortage:
            context.download_progress = None
            context.wait_reason = shortage
            if context.problems[ProblemKind.DISK_FULL]:
                # The space with which the applier could resume is no longer enough.
                context.problems[ProblemKind.DISK_FULL] = "The disk is full."
            await asyncio.sleep(RETRY_DELAY_S)
            shortage = self._download.describe_space_shortage(header)

    def _clear_errors(self) -> None:
        self._errors_by_member = {}
        self._context.wait_reason = ""

    async def _join_through(
        self, request: Join, name: str, member: Remote
    ) -> Admitted | AlreadyMember:
        """Send the join request to one member, and store the cluster id on success.

        Raise `CallFailed` if the request is rejected.
        """
        try:
            response = await member.call(JoinCluster(request))
        except CallFailed as error:
            if (
                error.code == INITIAL_MEMBER_CODE
                and error.sender is not None
                and not request.replaces
            ):
                self._report_error(name, error.detail)
                return AlreadyMember()
            raise
        await self._store_cluster_id(member, is_rejoining=bool(request.replaces))
        self._clear_errors()
        logger.info("%s has admitted this machine to the cluster. Downloading a snapshot.", name)
        for warning in version_warnings(name, response.versions):
            logger.warning("%s", warning)
        return Admitted(response.index)

    async def _store_cluster_id(self, member: Remote, *, is_rejoining: bool) -> None:
        """Store the admitting member's cluster id in this machine's identity file.

        Raise `CallFailed` if the member has no cluster id, or if this machine is rejoining and
        belongs to a different cluster.
        """
        context = self._context
        cluster_id = member.identity.cluster if member.identity else b""
        is_other_cluster = self.identity.cluster_id not in {b"", cluster_id}
        if not cluster_id or (is_rejoining and is_other_cluster):
            raise CallFailed("wrong_cluster", _WRONG_CLUSTER_MESSAGE)

        self._was_admitted_before = bool(self.identity.cluster_id) and not is_rejoining
        if not self._was_admitted_before and partial_snapshots(context):
            # Any partially downloaded snapshot predates the entry that added this incarnation.
            await offload(delete_downloads, context)
        self.identity = with_cluster(self.identity, cluster_id)
        write_identity(self._identity_dir, self.identity)
        self._caller = Caller.of_machine(context.settings, context.name, self.identity)

    async def _resumable_index(self, member: Remote) -> int | None:
        """Return the log index of the member's snapshot, or None if no download can be resumed.

        A snapshot that was partially downloaded before a restart predates the current join
        request. It is still usable because it already lists this machine as a member.
        """
        if self._was_admitted_before and (partial_digests := partial_snapshots(self._context)):
            header = await member.call(GetSnapshot(index_min=0))
            if header.digest in partial_digests:
                return decode_snapshot_meta(header.meta).index
        return None

    async def _download_from(
        self, index_min: int, name: str, member: Remote
    ) -> tuple[SnapshotMeta, bytes]:
        context = self._context
        cluster_id = self.identity.cluster_id
        try:
            resumable_index = await self._resumable_index(member)
            header = await self._download.request_snapshot(member, resumable_index or index_min)
        except CallFailed as error:
            # A lagging member may not have applied the entry that added this machine, so only an
            # up-to-date member's rejection proves that this machine was removed.
            is_same_cluster = error.sender is not None and error.sender.cluster == cluster_id
            if (
                error.code in NOT_MEMBER_CODES
                and is_same_cluster
                and error.applied_index >= index_min
            ):
                raise NodeRemoved(removed(context.machine)) from error
            raise
        if member.identity is None or member.identity.cluster != cluster_id:
            raise CallFailed("wrong_cluster", _WRONG_CLUSTER_MESSAGE)
        await self._wait_for_space(header)
        self._clear_errors()

        meta = decode_snapshot_meta(header.meta)
        started_at = time.monotonic()
        # An interrupted download can be resumed only from the same member.
        self._prefer_member(name)
        await self._download.receive_snapshot(member, header)
        logger.info(
            "Downloaded a snapshot from %s at log index %d (%d MiB in %.1f s).",
            name,
            meta.index,
            header.size >> 20,
            time.monotonic() - started_at,
        )
        return meta, header.history.SerializeToString()
