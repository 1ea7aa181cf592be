"""Determines, before Raft starts, whether this machine is a clone or has only changed address.

The original and the clone have the same identity, which only one of them may use. On every start,
the raftnode therefore calls the address that the cluster has recorded for this member. The raftnode
itself is not listening yet, so a node that responds with the same identity must be the original.
The result is stored, because the clone would otherwise be accepted while the original is
restarting.

If the original is down, a clone that is intended for another site can still be recognized, because
its `NODES` setting contains none of the other members' addresses. The same is true of a cluster
whose machines have all moved, so the raftnode calls the old addresses to distinguish the two cases.
If no member responds, the old addresses are never called again, because the members may have been
only temporarily unreachable.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.identity import Identity, open_identity
from raftdjango.formats.data_dir.known_addresses import KnownAddresses, clone_reason, mark_as_clone
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.wire.peer_pb2 import ClusterInfo
from raftdjango.node.database.stored_state import read_stored_state
from raftdjango.node.errors import LogLost, StartupError
from raftdjango.node.link.calls import CompareClusters
from raftdjango.node.link.client import HEALING, PROBE_TIMEOUT_S, CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.problems import CLONE_ADVICE
from raftdjango.utils.advice import ANOTHER, HERE, instruction

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.formats.system_tables.members import MemberRow

OWN_ADDRESS_TIMEOUT_S = 1.0
"""Timeout for probing this machine's own address. The timeout is short because some networks drop
the packets that a machine sends to itself."""


class RunningMember(NamedTuple):
    """A raftnode of this cluster that responded to a probe."""

    incarnation: bytes
    url: str
    """The raftnode's address according to its own settings."""


async def reject_cloned_disk(
    settings: Settings, databases: Mapping[str, Path], boot_id: bytes
) -> None:
    """Raise `StartupError` if this machine's disk is a clone of a member that is still in use."""
    directory = settings.data_dir
    nodes = {name: url.rstrip("/") for name, url in settings.nodes.items()}
    previous = KnownAddresses.read(directory)
    stat = directory.stat()
    current = KnownAddresses(
        place=f"{boot_id.decode()} {stat.st_dev} {stat.st_ino}", nodes=nodes, left=previous.left
    )
    # All databases are on the same disks, so checking one that belongs to a cluster is sufficient.
    for group, database in databases.items():
        identity, members = _read_membership(settings, group, database)
        if identity is None:
            continue
        caller = Caller.of_machine(settings, group, identity)
        addresses = _last_known_addresses(members, previous)
        await _check_for_original(caller, addresses.get(settings.node_id, [settings.url]))
        if _has_only_new_addresses(settings.node_id, nodes, addresses):
            addresses.pop(settings.node_id, None)
            retired_urls = await _retire_old_addresses(
                caller, addresses, is_same_disk=current.place == previous.place
            )
            current = replace(current, left=sorted({*previous.left, *retired_urls}))
        break
    if current.left != previous.left:
        current.write(directory)
    elif current != previous:
        # If the disk is full, the node must still start so that it can report the problem.
        with suppress(OSError):
            current.write(directory)


async def probe_member(
    caller: Caller, name: str, url: str, timeout_s: float = PROBE_TIMEOUT_S, *, own_url: str = ""
) -> RunningMember | None:
    """Check whether the member `name` of this cluster is running at `url`. Return None if not.

    Passing `own_url` informs the member that the caller may be a clone running at that address.
    Raise `CallFailed` if the raftnode at `url` is healing and therefore cannot identify itself.
    """
    try:
        async with asyncio.timeout(timeout_s):
            with caller.at(name, [url], timeout_s) as node:
                response = await node.call(CompareClusters(ClusterInfo(url=own_url)))
                url = response.url
        identity = node.identity
    except CallFailed as failure:
        if failure.code == HEALING:
            raise
        identity = failure.sender
    except TimeoutError:
        return None
    if identity is None or identity.cluster != caller.identity.cluster:
        return None
    return RunningMember(identity.incarnation, url.rstrip("/"))


def _read_membership(
    settings: Settings, group: str, database: Path
) -> tuple[Identity | None, Sequence[MemberRow]]:
    """Return this machine's identity and the members that are listed in its database.

    The identity is None if the machine does not belong to a cluster.
    """
    applied_state, members = read_stored_state(database)
    identity = _read_identity(settings, group, members)
    if identity is None:
        return None, ()
    cluster_id = identity.cluster_id or applied_state.cluster_id
    if not cluster_id:
        return None, members
    return replace(identity, cluster_id=cluster_id), members


def _read_identity(settings: Settings, group: str, members: Sequence[MemberRow]) -> Identity | None:
    name = settings.node_id
    directory = settings.group_dir(group)
    has_identity_file = (directory / layout.IDENTITY).exists()
    if not has_identity_file and not any(directory.glob(f"{layout.LOG_DIR}/*")):
        return None
    try:
        return open_identity(directory, group=group, node_id=name)
    except LogLost:
        # The node will rejoin as the member that is recorded in its database.
        own_rows = [row for row in members if member_name(row.node_id) == name and row.incarnation]
        if not own_rows:
            return None
        return Identity(group, name, own_rows[-1].incarnation)


def _last_known_addresses(
    members: Sequence[MemberRow], previous: KnownAddresses
) -> dict[str, list[str]]:
    """Return the last known addresses of each member, even if the database is lost or outdated."""
    addresses = {
        member_name(row.node_id): [row.url]
        for row in members
        if row.role not in {MemberRole.EXPECTED, MemberRole.LEAVING}
    }
    for name, url in previous.nodes.items():
        if not members or name in addresses:
            urls = addresses.setdefault(name, [])
            if url not in urls:
                urls.append(url)
    return addresses


def _has_only_new_addresses(
    own_name: str, nodes: dict[str, str], addresses: dict[str, list[str]]
) -> bool:
    """Return whether the cluster has other members but `NODES` has none of their known addresses.

    If `NODES` lists no other member, the setting may simply be outdated. In that case, this
    machine's own address is compared instead.
    """

    def has_known_address(name: str) -> bool:
        # Ignore the URL scheme, because enabling TLS does not mean that the machine has moved.
        return urlsplit(nodes[name]).netloc in {urlsplit(url).netloc for url in addresses[name]}

    if not addresses.keys() - {own_name}:
        return False
    listed_members = nodes.keys() & addresses.keys()
    if other_listed_members := listed_members - {own_name}:
        listed_members = other_listed_members
    return not any(map(has_known_address, listed_members))


async def _check_for_original(caller: Caller, urls: Sequence[str]) -> None:
    """Raise `StartupError` if this machine is a known clone or the original responds at `urls`."""
    settings = caller.settings
    identity = caller.identity
    name = identity.node_id
    if message := clone_reason(settings.data_dir, identity.cluster):
        raise StartupError(message)
    for url in urls:
        timeout_s = OWN_ADDRESS_TIMEOUT_S if url == settings.url.rstrip("/") else PROBE_TIMEOUT_S
        member = await _probe_as_possible_clone(caller, name, url, timeout_s)
        if member is not None and member.incarnation == identity.incarnation:
            message = (
                f"The raftnode cannot start because this machine is a clone of {name}, which is "
                f"running at {url}. {CLONE_ADVICE} To replace {name} with this machine instead, "
                "permanently stop the original raftnode and "
                f"{instruction('replace', name, node=ANOTHER)}. Then "
                f"{instruction('set-aside', '--all', node=HERE)}, and start the raftnode again."
            )
            mark_as_clone(settings.data_dir, identity.cluster, message)
            raise StartupError(message)


async def _retire_old_addresses(
    caller: Caller, addresses: dict[str, list[str]], *, is_same_disk: bool
) -> list[str]:
    """Return the old member addresses that must never be called again.

    `is_same_disk` means that the data directory has not moved since the last start, so it cannot be
    a clone. Otherwise, raise `StartupError` if a member is still running at its old address.
    """
    targets = [(name, url) for name, urls in addresses.items() for url in urls]
    old_urls = [url for _, url in targets]
    if is_same_disk:
        # The members may be switching to new addresses one at a time, for example to enable TLS.
        probes = (probe_member(caller, name, url) for name, url in targets)
        responses = await asyncio.gather(*probes, return_exceptions=True)
        return [] if any(responses) else old_urls
    await _check_old_addresses(caller, targets)
    return old_urls


async def _check_old_addresses(caller: Caller, targets: Sequence[tuple[str, str]]) -> None:
    """Raise `StartupError` if any member is still running at its old address."""
    probes = (_probe_as_possible_clone(caller, name, url, PROBE_TIMEOUT_S) for name, url in targets)
    members = await asyncio.gather(*probes)
    for (name, url), member in zip(targets, members, strict=True):
        # The old address may be an alias for the new address.
        new_url = caller.settings.nodes.get(name, "").rstrip("/")
        if member is not None and member.url != new_url:
            raise StartupError(
                "The raftnode cannot start because this machine appears to be a clone of "
                f"{caller.identity.node_id}. Member {name} of the same cluster is running at "
                f"{url}, but RAFTDJANGO['NODES'] contains none of the other members' addresses. "
                f"{CLONE_ADVICE} If this machine is not a clone, keep the current address of "
                f"{name} in NODES until {name} has also moved."
            )


async def _probe_as_possible_clone(
    caller: Caller, name: str, url: str, timeout_s: float
) -> RunningMember | None:
    try:
        return await probe_member(caller, name, url, timeout_s, own_url=caller.settings.url)
    except CallFailed as failure:
        raise StartupError(
            f"This machine may be a clone of {caller.identity.node_id}. A raftnode is running at "
            f"{url}, the last known address of {name}, but it cannot identify itself while it is "
            "healing. Try again after that raftnode has healed or has been stopped. "
            f"{CLONE_ADVICE}"
        ) from failure
