"""Calls the members to request admission to the cluster, and to download a snapshot.

`plans.py` decides which of the two a machine needs. `admission.py` has the rules by which the members
answer a request to join.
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
from raftdjango.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.entries import FORMAT_VERSION, member_name
from raftdjango.fileio.space import is_full
from raftdjango.fileio.transfer import CorruptedInTransit
from raftdjango.node.database.installing import (
    Download,
    SnapshotUnconfirmed,
    delete_downloads,
    partial_snapshots,
)
from raftdjango.node.errors import StartupError
from raftdjango.node.link.calls import NEED_NOT_JOIN, GetSnapshot, JoinCluster
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import NOT_MEMBER_CODES, removed
from raftdjango.node.members.versions import differences, versions
from raftdjango.node.tasks import offload, wait_until
from raftdjango.wire.peer_pb2 import ClusterInfo, Join
from raftdjango.wire.releases import too_old

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.node.context import Context
    from raftdjango.node.link.remote import Remote
    from raftdjango.system_tables.members import MemberRow

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

RESPONSE_TIMEOUT_S = 10.0
ASK_AGAIN_S = 0.5
"""The pause between two rounds over all members."""


@dataclass(frozen=True, slots=True)
class Admitted:
    """This machine is a member, and needs a snapshot."""

    index: int
    """The log index that the snapshot must include."""


@dataclass(frozen=True, slots=True)
class AlreadyMember:
    """This machine is one of the first members, and receives the log from the leader."""


@dataclass(frozen=True, slots=True)
class NotAdmitted:
    """Every member has rejected the request or is unreachable. `context.wait_reason` has the reasons."""


class Fetcher:
    """Calls the members in turn, and reports their errors in `context.wait_reason`."""

    def __init__(
        self, context: Context, members: Iterable[MemberRow], identity_dir: Path | None = None
    ) -> None:
        """The nodes in `NODES` are called first, and then `members`, which may have joined later.

        `identity_dir` holds the identity under which to call. The default is the group's directory.
        """
        self._context = context
        self._identity_dir = identity_dir or context.directory
        self.identity = open_identity(
            self._identity_dir, group=context.name, node_id=context.machine
        )
        self._caller = Caller.of_machine(context.settings, context.name, self.identity)
        self._urls = {name: [url] for name, url in context.settings.nodes.items()}
        for row in members:
            self._urls.setdefault(member_name(row.node_id), []).append(row.url)
        self._urls.pop(context.machine, None)
        self._download = Download(context)
        self._was_admitted_before = False
        """Whether an earlier run of this raftnode was admitted already."""
        self._errors: dict[str, str] = {}
        """The last error of each member."""
        self._logged_errors: dict[tuple[str, str], str] = {}
        """The last error that was logged, by member and URL."""

    async def join(self, request: Join) -> Admitted | AlreadyMember:
        """Ask to join until a member accepts the request."""
        if not request.replaces and not request.is_empty:
            logger.info(
                "Asking %s to admit this machine to the cluster. If there is no cluster yet, "
                "start its first nodes without --join.",
                ", ".join(self._urls),
            )
        while True:
            result = await self.ask_to_join(request)
            if not isinstance(result, NotAdmitted):
                return result
            await asyncio.sleep(ASK_AGAIN_S)

    async def ask_to_join(self, request: Join) -> Admitted | AlreadyMember | NotAdmitted:
        """Ask each member once, until one of them accepts the request."""
        complete_request = Join(versions=versions(), format_version=FORMAT_VERSION)
        complete_request.MergeFrom(request)
        # `Bootstrap` logs the errors of a machine that was started without `--join`.
        subject = None if request.is_empty else "a place"
        result = await self._ask_each(partial(self._join_through, complete_request), subject)
        return NotAdmitted() if result is None else result

    async def fetch(self, index_min: int) -> tuple[SnapshotMeta, bytes]:
        """Download a snapshot as of `index_min` or later. Return its metadata and encoded history."""
        download = partial(self._download_from, index_min)
        while (result := await self._ask_each(download, "a copy of the database")) is None:
            await asyncio.sleep(ASK_AGAIN_S)
        return result

    async def _ask_each(
        self, ask: Callable[[str, Remote], Awaitable[T]], subject: str | None
    ) -> T | None:
        """Return the result of the first member for which `ask` succeeds, or None if all fail.

        `subject` names what is requested in the log. Without it, errors are not logged.
        """
        for name, urls in list(self._urls.items()):
            try:
                with self._caller.at(name, urls, RESPONSE_TIMEOUT_S) as member:
                    result = await ask(name, member)
            except (CallFailed, CorruptedInTransit, SnapshotUnconfirmed, Malformed) as error:
                reason = str(error)
            except OSError as error:
                if not is_full(error, self._context.directory):
                    raise
                reason = "this machine's disk is full"  # The next attempt waits for free space.
            else:
                # The member that has admitted this machine is the first to apply that entry.
                self._ask_first(name)
                return result
            if subject and self._logged_errors.get((name, urls[0])) != reason:
                self._logged_errors[name, urls[0]] = reason
                logger.warning("%s does not give this machine %s: %s", name, subject, reason)
            # Another machine with that name may have answered, so try the next address next time.
            urls.append(urls.pop(0))
            self._report_error(name, reason)
        return None

    def _ask_first(self, name: str) -> None:
        self._urls = {name: self._urls[name]} | self._urls

    def _report_error(self, name: str, reason: str) -> None:
        self._errors[name] = reason
        names_by_error: dict[str, list[str]] = {}
        for member, error in self._errors.items():
            names_by_error.setdefault(error.rstrip("."), []).append(member)
        summary = "; ".join(
            f"{', '.join(names)}: {error}" for error, names in names_by_error.items()
        )
        self._context.wait_reason = f", and waits ({summary})"
        self._context.download_progress = None

    def _clear_errors(self) -> None:
        self._errors = {}
        self._context.wait_reason = ""

    async def _join_through(
        self, request: Join, name: str, member: Remote
    ) -> Admitted | AlreadyMember:
        """Send the request to one member, and store the cluster's id. Raise `CallFailed` if rejected."""
        context = self._context
        # Check the release first, so that an old cluster does not add a member that it cannot use.
        if await member.exchange_cluster_info(ClusterInfo()) is None:
            raise CallFailed("old_release", too_old("That node"))
        try:
            answer = await member.call(JoinCluster(request))
        except CallFailed as error:
            if error.code == NEED_NOT_JOIN and error.sender is not None and not request.replaces:
                self._report_error(name, error.detail)
                return AlreadyMember()
            raise
        cluster_id = member.identity.cluster if member.identity else b""
        is_other_cluster = self.identity.cluster_id not in {b"", cluster_id}
        if not cluster_id or (request.replaces and is_other_cluster):
            raise CallFailed("wrong_cluster", "it belongs to another cluster")

        self._was_admitted_before = bool(self.identity.cluster_id) and not request.replaces
        if not self._was_admitted_before and partial_snapshots(context):
            # Those snapshots predate the entry that added this incarnation.
            await offload(delete_downloads, context)
        self.identity = with_cluster(self.identity, cluster_id)
        write_identity(self._identity_dir, self.identity)
        self._caller = Caller.of_machine(context.settings, context.name, self.identity)
        self._clear_errors()
        logger.info("%s has admitted this machine, which now downloads the database.", name)
        for difference in differences(name, answer.versions):
            logger.warning("%s", difference)
        return Admitted(answer.index)

    async def _resumable_index(self, member: Remote) -> int | None:
        """Return the index of the member's snapshot, if an earlier run began to download it.

        That snapshot predates this run's request to join, but already lists this machine as a member.
        """
        if self._was_admitted_before and (unfinished := partial_snapshots(self._context)):
            head = await member.call(GetSnapshot(0))
            if head.digest in unfinished:
                return decode_snapshot_meta(head.meta).index
        return None

    async def _download_from(
        self, index_min: int, name: str, member: Remote
    ) -> tuple[SnapshotMeta, bytes]:
        context = self._context
        cluster_id = self.identity.cluster_id
        try:
            resumable_index = await self._resumable_index(member)
            head = await self._download.request_snapshot(member, resumable_index or index_min)
        except CallFailed as error:
            # A member that is behind may not know yet that this machine has joined.
            is_same_cluster = error.sender is not None and error.sender.cluster == cluster_id
            if (
                error.code in NOT_MEMBER_CODES
                and is_same_cluster
                and error.applied_index >= index_min
            ):
                raise StartupError(removed(context.machine)) from error
            raise
        if member.identity is None or member.identity.cluster != cluster_id:
            raise CallFailed("wrong_cluster", "it belongs to another cluster")
        if shortage := self._download.describe_space_shortage(head):
            context.download_progress = None
            logger.warning("%s", shortage)
            await wait_until(
                lambda: not self._download.describe_space_shortage(head), pause_s=ASK_AGAIN_S
            )
        self._clear_errors()

        meta = decode_snapshot_meta(head.meta)
        started_at = time.monotonic()
        self._ask_first(name)  # If the transfer is interrupted, only this member can resume it.
        await self._download.receive_snapshot(member, head)
        logger.info(
            "Took a copy of the database from %s, as of index %d: %d MiB in %.1f s",
            name,
            meta.index,
            head.size >> 20,
            time.monotonic() - started_at,
        )
        return meta, head.history.SerializeToString()
