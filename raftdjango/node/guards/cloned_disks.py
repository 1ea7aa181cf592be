"""Tells a machine that has moved from a clone of its disk, before the raftnode contacts any peer.

The original and the clone have the same identity, and only one of them may use it. At each start, the
raftnode therefore calls the address that the cluster knows for this member. It is not listening yet,
so a node that answers there with the same identity must be the original. The result is stored, because
the clone would otherwise be accepted during the original's next restart.

The original may be down. A clone that is meant to become another site can still be recognised, since
its `NODES` has none of the other members' addresses. That is also true of a cluster whose machines
have all moved, so the raftnode calls the old addresses to tell the two cases apart. If no member
answers, those addresses are never called again, in case the members were only unreachable.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raftdjango.data_dir import layout
from raftdjango.data_dir.identity import Identity, open_identity
from raftdjango.data_dir.known_addresses import KnownAddresses, clone_reason, mark_as_clone
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.database.stored_state import survey
from raftdjango.node.errors import LogLost, StartupError
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.link.client import HEALING, CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.problems import CLONE_ADVICE
from raftdjango.wire.peer_pb2 import ClusterInfo

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.system_tables.members import MemberRow

ANSWER_S = 5.0
OWN_ADDRESS_S = 1.0
"""A short timeout, since some networks drop the packets that a machine sends to its own address."""


class Found(NamedTuple):
    """A raftnode of this cluster that has answered."""

    incarnation: bytes
    url: str
    """The raftnode's address according to its own settings."""


async def refuse_copy(settings: Settings, databases: Mapping[str, Path], boot_id: bytes) -> None:
    """Raise `StartupError` if this machine's disk is a clone of a member that is still in use."""
    directory = settings.data_dir
    nodes = {name: url.rstrip("/") for name, url in settings.nodes.items()}
    last = KnownAddresses.read(directory)
    stat = directory.stat()
    now = KnownAddresses(f"{boot_id.decode()} {stat.st_dev} {stat.st_ino}", nodes, last.left)
    # All databases are on the same disks, so it is enough to check one that has a cluster.
    for group, database in databases.items():
        identity, rows = _as_member(settings, group, database)
        if identity is not None:
            caller = Caller.of_machine(settings, group, identity)
            known = _addresses(rows, last)
            await _ask_for_original(caller, known.get(settings.node_id, [settings.url]))
            if _has_only_new_addresses(settings.node_id, nodes, known):
                known.pop(settings.node_id, None)
                left = await _leave(caller, known, is_in_place=now.place == last.place)
                now = replace(now, left=sorted({*last.left, *left}))
            break
    if now.left != last.left:
        now.write(directory)
    elif now != last:
        with suppress(OSError):  # With a full disk, the node must still start and report that.
            now.write(directory)


async def member_at(
    caller: Caller, name: str, url: str, timeout_s: float = ANSWER_S, *, own_url: str = ""
) -> Found | None:
    """Return the raftnode `name` of this cluster, or None if it does not answer at `url`.

    `own_url` tells that raftnode that the caller may be a clone, and where it runs. Raise
    `CallFailed` if the raftnode at `url` is healing, and therefore cannot state its identity.
    """
    try:
        async with asyncio.timeout(timeout_s):
            with caller.at(name, [url], timeout_s) as node:
                url = (await node.call(CompareClusters(ClusterInfo(url=own_url)))).url
        identity = node.identity
    except CallFailed as failure:
        if failure.code == HEALING:
            raise
        identity = failure.sender
    except TimeoutError:
        return None
    if identity is None or identity.cluster != caller.identity.cluster:
        return None
    return Found(identity.incarnation, url.rstrip("/"))


def _as_member(
    settings: Settings, group: str, database: Path
) -> tuple[Identity | None, Sequence[MemberRow]]:
    """Return this machine's identity in a cluster, if it has one, and the members that it knows."""
    applied, rows = survey(database)
    name = settings.node_id
    directory = settings.group_dir(group)
    if not (directory / layout.IDENTITY).exists() and not any(
        directory.glob(f"{layout.LOG_DIR}/*")
    ):
        return None, ()
    try:
        identity = open_identity(directory, group=group, node_id=name)
    except LogLost:  # The node will rejoin as the member that its database names.
        own = [row for row in rows if member_name(row.node_id) == name and row.incarnation]
        if not own:
            return None, ()
        identity = Identity(group, name, own[-1].incarnation)
    identity = replace(identity, cluster_id=identity.cluster_id or applied.cluster_id or b"")
    return identity if identity.cluster_id else None, rows


def _addresses(rows: Sequence[MemberRow], last: KnownAddresses) -> dict[str, list[str]]:
    """Return the last known addresses of each member, even if the database is lost or behind."""
    known = {
        member_name(row.node_id): [row.url]
        for row in rows
        if row.role not in {MemberRole.EXPECTED, MemberRole.LEAVING}
    }
    for name, url in last.nodes.items():
        if not rows or name in known:
            known[name] = [*dict.fromkeys([*known.get(name, ()), url])]
    return known


def _has_only_new_addresses(me: str, nodes: dict[str, str], known: dict[str, list[str]]) -> bool:
    """Return whether `NODES` has none of the other members' addresses, and is not just outdated."""

    def is_as_known(name: str) -> bool:
        # Turning TLS on moves no machine.
        return urlsplit(nodes[name]).netloc in {urlsplit(url).netloc for url in known[name]}

    listed = nodes.keys() & known.keys()
    return bool(known.keys() - {me}) and not any(map(is_as_known, listed - {me} or listed))


async def _ask_for_original(caller: Caller, urls: Sequence[str]) -> None:
    settings = caller.settings
    me = caller.identity
    if message := clone_reason(settings.data_dir, me.cluster):
        raise StartupError(message)
    for url in urls:
        timeout_s = OWN_ADDRESS_S if url == settings.url.rstrip("/") else ANSWER_S
        found = await _ask(caller, me.node_id, url, timeout_s)
        if found is not None and found.incarnation == me.incarnation:
            message = (
                f"This machine is a copy of {me.node_id}, which runs at {url}, so its raftnode "
                f"does not start. {CLONE_ADVICE} To have it take the place of {me.node_id}, stop that "
                f"raftnode for good, run manage.py raftctl replace {me.node_id} on another member, "
                f"move {settings.data_dir} and the database files away here, and start again."
            )
            mark_as_clone(settings.data_dir, me.cluster, message)
            raise StartupError(message)


async def _leave(caller: Caller, known: dict[str, list[str]], *, is_in_place: bool) -> list[str]:
    """Return the old addresses that must never be called again, now that `NODES` has none of them.

    `is_in_place` means that the data directory has not moved since the last start, so it is not a
    clone. Otherwise, raise `StartupError` if a member is still running at its old address.
    """
    addresses = [(name, url) for name, urls in known.items() for url in urls]
    if is_in_place:
        # The machines of a cluster may get their new addresses one after the other, as for TLS.
        asking = (member_at(caller, name, url) for name, url in addresses)
        answers = await asyncio.gather(*asking, return_exceptions=True)
        return [] if any(answers) else [url for _, url in addresses]
    answers = await asyncio.gather(*(_ask(caller, name, url, ANSWER_S) for name, url in addresses))
    for (name, url), found in zip(addresses, answers, strict=True):
        # An old address may be another name for the new one.
        new_url = caller.settings.nodes.get(name, "").rstrip("/")
        if isinstance(found, Found) and found.url != new_url:
            raise StartupError(
                f"This machine seems to be a copy of {caller.identity.node_id}, so its raftnode "
                f"does not start: {name} of its cluster runs at {url}, and RAFTDJANGO['NODES'] has "
                f"no other member's address. {CLONE_ADVICE} If it is the member itself, keep the address "
                f"of {name} in NODES until that has moved too."
            )
    return [url for _, url in addresses]


async def _ask(caller: Caller, name: str, url: str, timeout_s: float) -> Found | None:
    try:
        return await member_at(caller, name, url, timeout_s, own_url=caller.settings.url)
    except CallFailed as failure:
        raise StartupError(
            f"This machine may be a copy of {caller.identity.node_id}: a raftnode runs at {url}, "
            f"where {name} was, and cannot say who it is while it is being healed. Start again "
            f"when it is healed or stopped. {CLONE_ADVICE}"
        ) from failure
