"""Asks the members for a place in the cluster, and for a copy of the database.

A member needs a copy when its database is lost or wrong, and when the others have compacted entries
that it lacks. A machine that joins needs one after it has been let in.

Before the copy is installed, the log is adjusted to continue from it. If the process dies between
the two steps, the next start finds a database that ends before the log begins, and fetches again.
"""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from raftcore.codec import decode_snapshot_meta
from raftcore.errors import Malformed
from raftcore.starting import align
from raftdjango.applier import EnvironmentFault
from raftdjango.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.entries import LEVEL, member_name
from raftdjango.fileio.space import is_full
from raftdjango.fileio.transfer import DamagedOnItsWay
from raftdjango.node.database.installing import (
    Download,
    Unconfirmed,
    copy_path,
    drop_copies,
    unfinished_copies,
)
from raftdjango.node.errors import StartRefused
from raftdjango.node.link.calls import NEED_NOT_JOIN, GetCopy, JoinCluster
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import NO_MEMBER, removed
from raftdjango.node.members.versions import differences, versions
from raftdjango.node.raft.catching_up import catch_up
from raftdjango.node.raft.opening import open_log
from raftdjango.node.tasks import offload, until
from raftdjango.wire.peer_pb2 import ClusterFacts
from raftdjango.wire.releases import too_old

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.node.context import Context
    from raftdjango.node.link.remote import Remote
    from raftdjango.system_tables.members import MemberRow
    from raftdjango.wire.peer_pb2 import Join

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

RESPONSE_TIMEOUT_S = 10.0
ASK_AGAIN_S = 0.5
"""The pause between two rounds over all members."""


class Fetcher:
    """Asks one member after the other, and keeps `context.waits_for` up to date."""

    def __init__(
        self, context: Context, members: Iterable[MemberRow], identity_dir: Path | None = None
    ) -> None:
        """The nodes in the settings are asked first, then `members`, which has those that joined.

        `identity_dir` has the identity under which to ask, if that is a new one.
        """
        self._context, self._identity_dir = context, identity_dir or context.folder
        self.identity = open_identity(
            self._identity_dir, group=context.name, node_id=context.machine
        )
        self._caller = Caller.of_machine(context.settings, context.name, self.identity)
        self._urls = {name: [url] for name, url in context.settings.nodes.items()}
        for row in members:
            self._urls.setdefault(member_name(row.node_id), []).append(row.url)
        self._urls.pop(context.machine, None)
        self.history = b""
        """The encoded terms of the entries in the copy that was fetched last."""
        self._download = Download(context)
        self._has_joined_again = False
        """Whether this machine had been let in, and has been restarted since."""
        self._refusals: dict[str, str] = {}
        self._logged: dict[tuple[str, str], str] = {}

    async def join(self, join: Join) -> int:
        """Ask until a member has answered as `ask_to_join` says."""
        if not join.replaces and not join.is_empty:
            logger.info(
                "Asking %s to let this machine join their cluster. Where there is none yet, "
                "start its first nodes without --join.",
                ", ".join(self._urls),
            )
        while (index := await self.ask_to_join(join)) is None:
            await asyncio.sleep(ASK_AGAIN_S)
        return index

    async def ask_to_join(self, join: Join) -> int | None:
        """Return the index of the entry that has added this machine, or None if all refuse.

        Return 0 if it is one of the first members, which need not join.
        """
        join.versions.update(versions())
        join.level = LEVEL
        return await self._ask_each(partial(self._join, join), "" if join.is_empty else "a place")

    async def fetch(self, index_min: int) -> SnapshotMeta:
        """Ask until a copy as of `index_min` or later is downloaded, and return its metadata."""
        fetch = partial(self._fetch, index_min)
        while (meta := await self._ask_each(fetch, "a copy of the database")) is None:
            await asyncio.sleep(ASK_AGAIN_S)
        return meta

    async def _ask_each(self, ask: Callable[[str, Remote], Awaitable[T]], what: str) -> T | None:
        """Return the first result. Log each new refusal, if `what` says what was refused."""
        for name, urls in list(self._urls.items()):
            try:
                with self._caller.at(name, urls, RESPONSE_TIMEOUT_S) as member:
                    result = await ask(name, member)
            except (CallFailed, DamagedOnItsWay, Unconfirmed, Malformed) as error:
                why = str(error)
            except OSError as error:
                if not is_full(error, self._context.folder):
                    raise
                why = "this machine's disk is full"  # The next attempt waits for free space.
            else:
                self._urls = {name: urls} | self._urls  # It is the first to know what it has done.
                return result
            if what and self._logged.get((name, urls[0])) != why:
                self._logged[name, urls[0]] = why
                logger.warning("%s does not give this machine %s: %s", name, what, why)
            urls.append(urls.pop(0))  # Another machine of that name may have refused.
            self._on_refusal(name, why)
        return None

    def _on_refusal(self, name: str, why: str) -> None:
        self._refusals[name] = why
        names: dict[str, list[str]] = {}
        for each, refusal in self._refusals.items():
            names.setdefault(refusal.rstrip("."), []).append(each)
        refusals = "; ".join(f"{', '.join(each)}: {refusal}" for refusal, each in names.items())
        self._context.waits_for = f", and waits ({refusals})"
        self._context.copied_bytes = None

    def _on_consent(self) -> None:
        self._refusals, self._context.waits_for = {}, ""

    async def _join(self, join: Join, name: str, member: Remote) -> int:
        # Ask first, so that a cluster that is too old does not add a member which it cannot use.
        if await member.cluster_facts(ClusterFacts()) is None:
            raise CallFailed("old_release", too_old("That node"))
        try:
            answer = await member.call(JoinCluster(join))
        except CallFailed as refusal:
            is_first = refusal.code == NEED_NOT_JOIN
            if is_first and refusal.sender is not None and not join.replaces:
                self._on_refusal(name, refusal.detail)
                return 0
            raise
        cluster_id = member.identity.cluster if member.identity else b""
        if not cluster_id or (join.replaces and self.identity.cluster_id not in {b"", cluster_id}):
            raise CallFailed("wrong_cluster", "it belongs to another cluster")
        self._has_joined_again = bool(self.identity.cluster_id) and not join.replaces
        if not self._has_joined_again and unfinished_copies(self._context):
            await offload(drop_copies, self._context)  # They lack this incarnation.
        self.identity = with_cluster(self.identity, cluster_id)
        write_identity(self._identity_dir, self.identity)
        self._caller = Caller.of_machine(self._context.settings, self._context.name, self.identity)
        self._on_consent()
        logger.info("%s has let this machine in; the database comes next", name)
        for difference in differences(name, answer.versions):
            logger.warning("%s", difference)
        return answer.index

    async def _index_begun(self, member: Remote) -> int:
        """Return the index of the member's copy, if this machine began it after it had joined.

        That copy has the machine as a member, although it lacks the entry of its second request.
        """
        if self._has_joined_again and (begun := unfinished_copies(self._context)):
            head = await member.call(GetCopy(0))
            if head.digest in begun:
                return decode_snapshot_meta(head.meta).index
        return 0

    async def _fetch(self, index_min: int, name: str, member: Remote) -> SnapshotMeta:
        context, cluster_id = self._context, self.identity.cluster_id
        try:
            head = await self._download.ask(member, await self._index_begun(member) or index_min)
        except CallFailed as refusal:
            # Only a member of this cluster that has applied so much knows that this node is none.
            is_informed = refusal.sender is not None and refusal.sender.cluster == cluster_id
            if refusal.code in NO_MEMBER and is_informed and refusal.applied_index >= index_min:
                raise StartRefused(removed(context.machine)) from refusal
            raise
        if member.identity is None or member.identity.cluster != cluster_id:
            raise CallFailed("wrong_cluster", "it belongs to another cluster")
        if why := self._download.lack_of_room(head):
            context.copied_bytes = None
            logger.warning("A %s", why)
            await until(lambda: not self._download.lack_of_room(head), pause_s=ASK_AGAIN_S)
        self._on_consent()
        meta, began = decode_snapshot_meta(head.meta), time.monotonic()
        # If the transfer breaks off, only this member can go on with it.
        self._urls = {name: self._urls[name]} | self._urls
        await self._download.take(member, head)
        self.history = head.history.SerializeToString()
        logger.info(
            "Took a copy of the database from %s, as of index %d: %d MiB in %.1f s",
            name,
            meta.index,
            head.size >> 20,
            time.monotonic() - began,
        )
        return meta


def continue_log(context: Context, meta: SnapshotMeta, shown_index: int) -> bool:
    """Make the closed log go on from the copy, and bring the copy up to what workers have seen.

    Return False if the copy stays older than that, as it does when a later entry is a restore.
    This blocks, and may be called again after any error.
    """
    with closing(open_log(context.folder)) as log:
        align(log, meta)
        # Go no further than `shown_index`: later entries may never be committed.
        if (last := min(shown_index, log.last_index)) <= meta.index:
            return True
        if log.first_index > meta.index + 1:
            return False
        try:
            catch_up(copy_path(context), log, last)
        except EnvironmentFault as fault:
            logger.warning("The copy cannot catch up with %s: %s", context.database, fault)
            return False
    return True
