"""Finds the best status that this machine can get, also while its own raftnode gives none."""

from __future__ import annotations

import errno
import socket
from concurrent.futures import as_completed
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, TypeVar, cast

from django.db import DatabaseError, connections
from django.utils import timezone, translation

from raftdjango.client.starter import starter_for
from raftdjango.conf import get_settings, group_of, replicated_aliases
from raftdjango.consistency import local
from raftdjango.data_dir import layout
from raftdjango.data_dir.errors import StartupError
from raftdjango.data_dir.replica_marker import is_replica
from raftdjango.entries import member_name
from raftdjango.fileio.unix import IS_UNIX, may_be_alive
from raftdjango.models import Member
from raftdjango.node.link.calls import GetStatus
from raftdjango.node.link.remote import Caller
from raftdjango.node.status.reports import unreported_row
from raftdjango.node.status.summary import down_health
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.ops.local_node import node_client
from raftdjango.ops.parallel import map_in_threads, start_threads
from raftdjango.wire.status import Health, MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.node.link.calls import Call, Result
    from raftdjango.wire.status import MemberStatus, Status

T = TypeVar("T")

TIMEOUT_S = 0.7
"""How long this machine's raftnode may take to answer, and after it the other members."""
ONE_TRY_S = 0.02


class Overview(NamedTuple):
    """A status that always has `health` and `members`, and where it comes from."""

    alias: str
    status: Status
    source: str | None
    """The node that gave the status, or None if none has."""
    local_problem: str = ""
    """Why this machine's raftnode did not give it, and what to do."""

    @property
    def is_local(self) -> bool:
        """Whether this machine's raftnode gave the status."""
        return self.source is not None and not self.local_problem

    @property
    def members(self) -> list[MemberStatus]:
        """The members on which this machine can act, which are none on a replica."""
        status = self.status
        if self.source is None or not status.get("cluster_id") or "replica" in status:
            return []
        return [row for row in status["members"] if row.get("wanted") != "leaving"]

    @property
    def size(self) -> int | None:
        """The bytes of the largest member's file."""
        return max(
            filter(None, (r.get("database_bytes") for r in self.status["members"])), default=None
        )

    @property
    def reaches_leader(self) -> bool:
        """Whether this machine is a member whose raftnode knows a leader."""
        return bool(self.members) and self.is_local and self.status["leader"] is not None

    def can_commit(self, level: int) -> bool:
        """Return whether this machine can commit an entry that needs this level."""
        status = self.status
        return (
            self.reaches_leader
            and status.get("stuck_entry") is None
            and status.get("ready", False)
            and status["health"]["state"] != Health.READ_ONLY
            and status["level"] >= level
        )


def get_overview(alias: str) -> Overview:
    """Return the status of this machine's raftnode, or else of the member that answers first."""
    try:
        status = get_status(alias, timeout_s=local_timeout_s(alias), may_start=True)
        if status["members"]:
            return Overview(alias, status, status.get("reported_by", status["node"]))
        problems = status["health"]["problems"]
        problem = problems[0]["text"] if problems else "No member answers this replica."
    except Unreachable as error:
        problem = str(error)
    if is_replica(get_settings().data_dir):  # Its workers reach members only through its raftnode.
        problem += " To see the cluster, ask a member."
        return Overview(alias, _without_node(alias, problem, MemberState.UNKNOWN), None, problem)
    if (answer := ask_other_members(alias, GetStatus())) is not None:
        return Overview(alias, answer, answer["node"], problem)
    has_others = _known_members(alias).keys() - {get_settings().node_id}
    reason = f"{problem} No other member answers." if has_others else problem
    return Overview(alias, _without_node(alias, reason, MemberState.DOWN), None, problem)


def look_at(alias: str, *, timeout_s: float, asks_others: bool) -> Overview:
    """Return the overview for a command, which waits longer than a page and starts no raftnode."""
    try:
        status = get_status(alias, timeout_s=timeout_s)
        return Overview(alias, status, status["node"])
    except Unreachable as error:
        problem = str(error)
    may_ask = asks_others and not starter_for(alias) and _is_member(alias)
    if may_ask and (answer := ask_other_members(alias, GetStatus())) is not None:
        return Overview(alias, answer, answer["node"], problem)
    return Overview(alias, {"members": [], "health": down_health(problem)}, None, problem)


def side_by_side(questions: Iterable[tuple[Callable[[str], T], str]]) -> list[T]:
    """Call each function with its alias in a thread, so that a hung raftnode costs one timeout."""
    language, zone = translation.get_language(), timezone.get_current_timezone()

    def answer(question: tuple[Callable[[str], T], str]) -> T:
        ask, alias = question
        try:
            with local(), translation.override(language), timezone.override(zone):
                return ask(alias)
        finally:
            connections.close_all()
            # Django skips a connection that has made no query, although it has a socket.
            node_client(alias).close()

    return map_in_threads(answer, questions)


def local_timeout_s(alias: str) -> float:
    """Return how long to wait for this machine's raftnode: hardly at all if it has ended."""
    return ONE_TRY_S if _has_ended(alias) else patience_s()


def patience_s() -> float:
    """Return `TIMEOUT_S`, or more for many databases, since a raftnode is asked for all at once.

    The page gives an update six seconds, in which this may pass twice.
    """
    return TIMEOUT_S * min(1 + len(replicated_aliases()) // 8, 3)


def _has_ended(alias: str) -> bool:
    if not IS_UNIX or starter_for(alias):
        return False
    settings = get_settings()
    # Both must be gone: the socket closes while a database is reopened, and the id of a process in
    # another container means nothing here.
    with suppress(OSError, ValueError), socket.socket(socket.AF_UNIX) as probe:
        if not may_be_alive(int((settings.data_dir / layout.LOCK).read_bytes())):
            probe.setblocking(False)  # noqa: FBT003
            path = settings.socket_path(group_of(alias))
            return probe.connect_ex(str(path)) in {errno.ECONNREFUSED, errno.ENOENT}
    return False


def ask_other_members(alias: str, call: Call[Result]) -> Result | None:
    """Return the answer of the first other member that gives one, or None if none does."""
    addresses, timeout_s = _known_members(alias), patience_s()
    asked = start_threads(
        lambda name: _ask_member(alias, name, addresses[name], call, timeout_s),
        [name for name in addresses if name != get_settings().node_id],
    )
    with suppress(TimeoutError):
        for answer in as_completed(asked, timeout_s):
            with suppress(OSError):
                return answer.result()
    return None


def status_of_member(alias: str, name: str, address: str, *, timeout_s: float) -> Status:
    """Ask another member's raftnode for its status, or raise `OSError`."""
    return _ask_member(alias, name, address, GetStatus(), timeout_s)


def _ask_member(
    alias: str, name: str, address: str, call: Call[Result], timeout_s: float
) -> Result:
    settings, group = get_settings(), group_of(alias)
    # Without this check the client would give the machine a new identity.
    if not _is_member(alias):
        raise OSError("this machine is no member")
    try:
        caller = Caller.of_machine(settings, group)
    except StartupError as error:
        raise OSError(str(error)) from error
    with caller.member(name, address, timeout_s) as member:
        return member.call_blocking(call)


def _is_member(alias: str) -> bool:
    with suppress(OSError):  # The folder is another user's.
        return (get_settings().group_dir(group_of(alias)) / layout.IDENTITY).exists()
    return False


def _known_members(alias: str) -> dict[str, str]:
    """Return the members' addresses as the local database has them, or else as `NODES` does."""
    with suppress(DatabaseError):  # No entry has been applied yet, or the file is damaged.
        with local():
            rows = Member.objects.using(alias).values_list("node_id", "url")
            found = {member_name(member): url for member, url in rows if not member.endswith("@")}
        if found:
            return found
    return dict(get_settings().nodes)


def _without_node(alias: str, reason: str, state: MemberState) -> Status:
    """Return the status of a cluster of which no member has answered, with all in this state."""
    unknown = dict.fromkeys(("role", "match_index", "lag", "last_contact_ms", "wanted", "voter"))
    members = [
        cast("MemberStatus", {"id": name, "address": url, **unknown, **unreported_row(state)})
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
