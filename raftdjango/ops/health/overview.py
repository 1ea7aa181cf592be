"""Fetch the best available status of a database, even if the local raftnode is unavailable.

The local raftnode is queried first. If it does not respond, the other members are queried
concurrently and the first response is used. If no member responds, a placeholder status is built
that reports the cluster as down.

The members reject a machine that has been removed, or that belongs to another cluster. Such a
machine cannot learn their state, so it reports the rejection instead of calling them down.
"""

from __future__ import annotations

import errno
import socket
from concurrent.futures import as_completed
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, TypeVar, cast

from django.db import DatabaseError, connections
from django.utils import timezone, translation

from raftdjango.backends.node_client.starter import starter_for
from raftdjango.conf import get_settings, group_of, replicated_aliases
from raftdjango.consistency import local
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.identity import Identity
from raftdjango.formats.data_dir.lock import exited_after_removal
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.formats.entries import member_name
from raftdjango.formats.wire.peer_pb2 import ClusterInfo
from raftdjango.formats.wire.status import Health, MemberState, unreported_row
from raftdjango.node.link.calls import CompareClusters, GetStatus
from raftdjango.node.link.client import PROBE_TIMEOUT_S, CallFailed
from raftdjango.node.link.remote import Caller
from raftdjango.node.link.roster import removed
from raftdjango.node.problems import join_sentences
from raftdjango.node.status.summary import down_health
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.ops.local_node import node_client
from raftdjango.ops.parallel import map_in_threads, start_threads
from raftdjango.utils.files.socket_paths import socket_address
from raftdjango.utils.files.unix import IS_UNIX, may_be_alive

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.formats.wire.status import MemberStatus, Status
    from raftdjango.node.link.calls import Call, Result

T = TypeVar("T")

TIMEOUT_S = 0.7
"""Base timeout for a status request to the local raftnode or to the other members."""
SINGLE_ATTEMPT_TIMEOUT_S = 0.02
"""Timeout for a request to a raftnode that is known to have exited."""
REMOVAL_CODES = ("not_a_member", "other_incarnation")
"""The codes with which a member rejects a machine that has been removed or replaced."""


class _Removed(OSError):
    """A member of this machine's cluster no longer counts this machine as a member."""


class Overview(NamedTuple):
    """A database's status and the node that provided it. `health` and `members` are always set."""

    alias: str
    status: Status
    source: str | None
    """The node that provided the status, or None if no node responded."""
    local_problem: str = ""
    """The reason why the local raftnode did not provide the status, followed by the next step."""
    is_removed: bool = False
    """Whether the cluster has removed this machine, which therefore knows nothing about it."""

    @property
    def is_local(self) -> bool:
        """Whether the local raftnode provided the status."""
        return self.source is not None and not self.local_problem

    @property
    def members(self) -> list[MemberStatus]:
        """The members that can be managed from this machine. The list is empty on a replica."""
        status = self.status
        if self.source is None or not status.get("cluster_id") or "replica" in status:
            return []
        return [row for row in status["members"] if row.get("wanted") != "leaving"]

    @property
    def size(self) -> int | None:
        """The largest database size among the members, in bytes, or None if unknown."""
        sizes = (row.get("database_bytes") for row in self.status["members"])
        return max(filter(None, sizes), default=None)

    @property
    def reaches_leader(self) -> bool:
        """Whether this machine is a member and its raftnode reports a leader."""
        return bool(self.members) and self.is_local and self.status["leader"] is not None

    def can_commit(self, format_version: int) -> bool:
        """Return whether this machine can commit an entry that requires this format version."""
        status = self.status
        return (
            self.reaches_leader
            and status.get("stuck_entry") is None
            and status.get("ready", False)
            and status["health"]["state"] != Health.READ_ONLY
            and status["level"] >= format_version
        )


def get_overview(alias: str) -> Overview:
    """Return the local raftnode's status, falling back to the first member that responds."""
    try:
        status = get_status(alias, timeout_s=local_timeout_s(alias), may_start=True)
        if status["members"]:
            return Overview(alias, status, source=status.get("reported_by", status["node"]))
        problems = status["health"]["problems"]
        problem = problems[0]["text"] if problems else "This replica cannot reach any member."
    except Unreachable as error:
        problem = str(error)

    # On a replica, application processes can reach the members only through the local raftnode.
    if is_replica(get_settings().data_dir):
        problem = join_sentences(problem, "Check the cluster's status on a member instead.")
        status = _placeholder_status(alias, problem, MemberState.UNKNOWN)
        return Overview(alias, status, source=None, local_problem=problem)

    failures: dict[str, OSError] = {}
    peer_status = query_other_members(alias, GetStatus(), failures)
    if peer_status is not None:
        return Overview(alias, peer_status, source=peer_status["node"], local_problem=problem)
    if removal := _describe_removal(alias, problem, failures):
        status = _placeholder_status(alias, removal, MemberState.UNKNOWN)
        status["members"] = [row for row in status["members"] if row["id"] != status["node"]]
        return Overview(alias, status, source=None, local_problem=removal, is_removed=True)
    return Overview(alias, _outage_status(alias, problem, failures), None, local_problem=problem)


def _describe_removal(alias: str, problem: str, failures: dict[str, OSError]) -> str | None:
    """Return the message for a machine that has been removed, or None for any other machine."""
    settings = get_settings()
    if exited_after_removal(settings.data_dir):
        return problem  # This quotes the exit reason, which may also warn about lost writes.
    # A machine that was down during its removal has no record of it.
    if any(isinstance(error, _Removed) for error in failures.values()):
        return removed(settings.node_id) if has_raftnode_exited(alias) else problem
    return None


def _outage_status(alias: str, problem: str, failures: dict[str, OSError]) -> Status:
    """Return the status to show if no member has provided one."""
    rejections = {
        name: error.detail
        for name, error in sorted(failures.items())
        if isinstance(error, CallFailed) and error.is_rejection
    }
    if rejections:
        problem = join_sentences(problem, next(iter(rejections.values())))
    elif _known_members(alias).keys() - {get_settings().node_id}:
        problem = join_sentences(problem, "No other member is responding.")
    status = _placeholder_status(alias, problem, MemberState.DOWN)
    for row in status["members"]:
        if row["id"] in rejections:
            row["state"] = MemberState.UNKNOWN
    return status


def get_command_overview(alias: str, *, timeout_s: float, query_peers: bool) -> Overview:
    """Return the overview for a management command.

    Unlike `get_overview()`, this function uses the caller's timeout and never starts a raftnode.
    """
    try:
        status = get_status(alias, timeout_s=timeout_s)
        return Overview(alias, status, source=status["node"])
    except Unreachable as error:
        problem = str(error)
    if query_peers and not starter_for(alias) and _is_member(alias):
        failures: dict[str, OSError] = {}
        peer_status = query_other_members(alias, GetStatus(), failures)
        if peer_status is not None:
            return Overview(alias, peer_status, source=peer_status["node"], local_problem=problem)
        problem = _describe_removal(alias, problem, failures) or problem
    status = {"members": [], "health": down_health(problem)}
    return Overview(alias, status, source=None, local_problem=problem)


def run_concurrently(calls: Iterable[tuple[Callable[[str], T], str]]) -> list[T]:
    """Run each `(function, alias)` call in a separate thread, and return the results in order.

    An unresponsive raftnode therefore causes a single timeout rather than one per database.
    """
    language = translation.get_language()
    time_zone = timezone.get_current_timezone()

    def run(call: tuple[Callable[[str], T], str]) -> T:
        function, alias = call
        try:
            with local(), translation.override(language), timezone.override(time_zone):
                return function(alias)
        finally:
            connections.close_all()
            # `close_all()` skips a connection that has never run a query, but its client may still
            # have an open socket.
            node_client(alias).close()

    return map_in_threads(run, calls)


def local_timeout_s(alias: str) -> float:
    """Return the timeout for local requests. It is very short if the raftnode has exited."""
    return SINGLE_ATTEMPT_TIMEOUT_S if has_raftnode_exited(alias) else status_timeout_s()


def status_timeout_s() -> float:
    """Return the timeout for a status request.

    The timeout grows with the number of databases, because a raftnode receives the requests for all
    of them at once. It is capped because the admin page allows six seconds for an update, during
    which the timeout can expire twice.
    """
    return TIMEOUT_S * min(1 + len(replicated_aliases()) // 8, 3)


def has_raftnode_exited(alias: str) -> bool:
    """Return whether this machine's raftnode is known to have exited. This never blocks."""
    if not IS_UNIX or starter_for(alias):
        return False
    settings = get_settings()
    # Check both the process and its socket. The socket is also closed while a database is being
    # reopened, and the process id is meaningless if the raftnode runs in another container.
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as probe:
        pid = int((settings.data_dir / layout.LOCK).read_bytes())
        if not may_be_alive(pid):
            probe.setblocking(False)  # noqa: FBT003
            with socket_address(settings.socket_path(group_of(alias))) as address:
                return probe.connect_ex(address) in {errno.ECONNREFUSED, errno.ENOENT}
    return False


def query_other_members(
    alias: str, call: Call[Result], failures: dict[str, OSError] | None = None
) -> Result | None:
    """Send a request to all other members. Return the first response, or None if there is none.

    The errors of the members that have failed in the meantime are added to `failures`.
    """
    addresses = _known_members(alias)
    timeout_s = status_timeout_s()
    names = [name for name in addresses if name != get_settings().node_id]
    futures = start_threads(
        lambda name: _query_member(alias, name, addresses[name], call, timeout_s), names
    )
    with suppress(TimeoutError):
        for future in as_completed(futures, timeout_s):
            try:
                return future.result()
            except OSError as error:
                if failures is not None:
                    failures[names[futures.index(future)]] = error
    return None


def probe_cluster(name: str, url: str, group: str) -> ClusterInfo | None:
    """Ask a machine about its cluster, without being a member. Return None if the request fails."""
    settings = get_settings()
    caller = Caller.of_machine(settings, group, Identity(group, settings.node_id, bytes(16)))
    with suppress(OSError), caller.at(name, [url], PROBE_TIMEOUT_S) as remote:
        return remote.call_blocking(CompareClusters(ClusterInfo()))
    return None


def probe_peers(alias: str) -> dict[str, ClusterInfo]:
    """Return the answers of the other machines in `NODES`. An empty machine has no cluster id."""
    settings = get_settings()
    peers = {name: url for name, url in settings.nodes.items() if name != settings.node_id}
    answers = {name: probe_cluster(name, url, group_of(alias)) for name, url in peers.items()}
    return {name: answer for name, answer in answers.items() if answer is not None}


def get_member_status(alias: str, name: str, address: str, *, timeout_s: float) -> Status:
    """Return the status of another member. Raise `OSError` if the request fails."""
    return _query_member(alias, name, address, GetStatus(), timeout_s)


def _query_member(
    alias: str, name: str, address: str, call: Call[Result], timeout_s: float
) -> Result:
    settings = get_settings()
    group = group_of(alias)
    # Without this check, `Caller.of_machine()` would create a new identity for this machine.
    if not _is_member(alias):
        raise OSError("This machine is not a member of the cluster.")
    try:
        caller = Caller.of_machine(settings, group)
    except StartupError as error:
        raise OSError(str(error)) from error
    try:
        with caller.member(name, address, timeout_s) as member:
            return member.call_blocking(call)
    except CallFailed as error:
        # A machine that has not joined yet gets the same codes, but has no cluster id.
        cluster = caller.identity.cluster
        is_same_cluster = bool(cluster and error.sender and error.sender.cluster == cluster)
        if is_same_cluster and error.code in REMOVAL_CODES:
            raise _Removed(error.detail) from error
        raise


def _is_member(alias: str) -> bool:
    with suppress(OSError):  # The directory may belong to another user.
        return (get_settings().group_dir(group_of(alias)) / layout.IDENTITY).exists()
    return False


def _known_members(alias: str) -> dict[str, str]:
    """Return the members' addresses from the local database, falling back to `NODES`."""
    # An on-demand raftnode imports this module, but has not installed the app.
    from raftdjango.models import Member

    # The query fails if no entry has been applied yet or if the database is corrupt.
    with suppress(DatabaseError):
        with local():
            rows = Member.objects.using(alias).values_list("node_id", "url")
            addresses = {
                member_name(node_id): url for node_id, url in rows if not node_id.endswith("@")
            }
        if addresses:
            return addresses
    return dict(get_settings().nodes)


def _placeholder_status(alias: str, reason: str, state: MemberState) -> Status:
    """Return the status to show if no member responds. Every member is given the same `state`."""
    unknown_fields = dict.fromkeys(
        ("role", "match_index", "lag", "last_contact_ms", "wanted", "voter")
    )
    members = [
        cast(
            "MemberStatus", {"id": name, "address": url, **unknown_fields, **unreported_row(state)}
        )
        for name, url in sorted(_known_members(alias).items())
    ]
    return {
        "node": get_settings().node_id,
        "members": members,
        "expected": {},
        "health": down_health(reason),
        "leader": None,
        "last_backup": None,
        "last_comparison": None,
    }
