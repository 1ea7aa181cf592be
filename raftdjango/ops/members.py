"""`raftctl add`, `remove`, `replace`, `promote` and `transfer`: changes the members or the leader.

Each change is a log entry that any machine may propose, and that the leader then carries out. A
`_plan_*` function checks one change against the status and returns its entry. `change_membership`
proposes the entries and waits for their result.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext

from raftdjango.checks.validators import NAME_PATTERN, NAME_RULE, url_problem
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.entries import MEMBERS_LEVEL, ChangeMember, HandOver, MemberRole, member_id
from raftdjango.node.status.reports import silence_s
from raftdjango.ops.audit_trail import note
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.local_node import propose
from raftdjango.ops.status import POLL_S, Unreachable, get_status, wait_for_leader
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.entries import Body

RESULT_TIMEOUT_S = 15.0
"""How long a command waits for the leader to carry out a change, which continues afterwards."""
REQUESTS = {
    "add": "Asked to let {name} join.",
    "remove": "Asked to remove {name}.",
    "replace": "Asked to let a new machine replace {name}.",
    "promote": "Asked to give {name} a vote.",
    "transfer": "Asked to let {name} lead.",
}
"""What the audit trail says of each verb."""


class NothingToChange(CommandRefused):
    """The change does not apply to this database, usually because it has been made already."""


class PlannedChange(NamedTuple):
    """A change that has passed its checks and is not proposed yet."""

    body: Body
    await_result: Callable[[], str]
    """Waits until the proposed change takes effect, and returns a message for the operator."""


def change_membership(
    verb: str,
    name: str,
    *arguments: str,
    timeout_s: float,
    aliases: Sequence[str] | None = None,
    asked_by: str = "",
) -> str:
    """Carry out a verb of `raftctl` for the node `name`, and return a message for the operator.

    The change is made in the databases `aliases`, by default in all replicated ones. If one of them
    refuses it, it is made in none. All entries are proposed before any result is awaited, because a
    raftnode exits as soon as it is removed from one of its databases.
    """
    changes: dict[str, PlannedChange] = {}
    unchanged: list[NothingToChange] = []
    for alias in replicated_aliases() if aliases is None else aliases:
        try:
            changes[alias] = _PLANNERS[verb](alias, name, *arguments, timeout_s=timeout_s)
        except NothingToChange as refusal:
            unchanged.append(refusal)
    if not changes:
        raise unchanged[0]
    for alias in changes:
        # A raftnode that is removed ends, so it has to pass the note on before.
        is_last = verb == "remove" and name == get_settings().node_id
        text = REQUESTS[verb].format(name=name)
        note(alias, "request", text, node=name, asked_by=asked_by, wait=is_last)
    for alias, change in changes.items():
        propose(alias, change.body)
    return "\n".join(dict.fromkeys(change.await_result() for change in changes.values()))


def _plan_add(alias: str, name: str, url: str, *, timeout_s: float) -> PlannedChange:
    """Plan to allow a new machine of this name and address to join."""
    status = _status(alias, timeout_s)
    if not NAME_PATTERN.fullmatch(name):
        raise CommandRefused(
            gettext("%(name)r cannot be a node id. Use %(rule)s.")
            % {"name": name, "rule": NAME_RULE}
        )
    if problem := url_problem(url):
        raise CommandRefused(
            gettext("%(url)r is no address of a node: %(problem)s.")
            % {"url": url, "problem": problem}
        )
    if any(row["id"] == name for row in status["members"]):
        raise NothingToChange(
            gettext(
                "Node %(name)s is a member already. If that machine is gone: manage.py raftctl "
                "replace %(name)s."
            )
            % {"name": name}
        )
    url = url.rstrip("/")
    addresses = {**status["expected"], **{row["id"]: row["address"] for row in status["members"]}}
    if taken := [other for other in addresses if addresses[other] == url and other != name]:
        raise CommandRefused(
            gettext(
                "%(url)s is the address of node %(other)s. Each node needs an address of its own."
            )
            % {"url": url, "other": taken[0]}
        )
    return PlannedChange(
        ChangeMember(member_id(name, b""), url, role=MemberRole.EXPECTED),
        lambda: gettext("Node %(name)s may join: start its raftnode.") % {"name": name},
    )


def _plan_remove(alias: str, name: str, *, timeout_s: float) -> PlannedChange:
    """Plan to remove a member for good, or to withdraw a machine's permission to join."""
    status = _status(alias, timeout_s)
    if name in status["expected"]:
        return PlannedChange(
            ChangeMember(member_id(name, b""), role=MemberRole.GONE),
            lambda: gettext("Node %(name)s may not join any more.") % {"name": name},
        )
    row = _member_row(status, name)
    check_majority_remains(status, name)

    def await_result() -> str:
        done = _wait_for_status(alias, timeout_s, lambda now: _is_gone(now, row["member"]))
        text = (
            gettext("Node %(name)s is no member any more.")
            if done
            else gettext("Node %(name)s is being removed.")
        )
        return text % {"name": name}

    return PlannedChange(ChangeMember(row["member"], role=MemberRole.LEAVING), await_result)


def _plan_replace(alias: str, name: str, *, timeout_s: float) -> PlannedChange:
    """Plan to remove a member that is gone, and to allow a new machine of its name to join."""
    status = _status(alias, timeout_s)
    address = status["expected"].get(name)
    if address is None:
        address = _member_row(status, name)["address"]
        # A machine that has lost its power takes this long to count as down.
        noticed_within_s = silence_s(get_settings().election_timeout_ms / 1000) + 0.5
        if name == status["node"] or not _wait_for_status(
            alias,
            timeout_s,
            lambda now: _states(now).get(name) != MemberState.UP,
            noticed_within_s,
        ):
            raise CommandRefused(
                gettext(
                    "Node %(name)s is in step. Stop its raftnode first, if another machine is to "
                    "take its place."
                )
                % {"name": name}
            )
    return PlannedChange(
        ChangeMember(member_id(name, b""), address, role=MemberRole.EXPECTED),
        lambda: (
            gettext(
                "A new machine may join as %(name)s: start its raftnode, with an empty DATA_DIR "
                "and without a database file."
            )
            % {"name": name}
        ),
    )


def _plan_promote(alias: str, name: str, *, timeout_s: float) -> PlannedChange:
    """Plan to give an observer a vote."""
    row = _member_row(_status(alias, timeout_s), name)
    if row["voter"]:
        raise NothingToChange(gettext("Node %(name)s has a vote already.") % {"name": name})

    def await_result() -> str:
        if _wait_for_status(alias, timeout_s, lambda now: _member_row(now, name)["voter"]):
            return gettext("Node %(name)s has a vote now.") % {"name": name}
        return gettext("Node %(name)s will have a vote as soon as it has caught up.") % {
            "name": name
        }

    return PlannedChange(ChangeMember(row["member"], role=MemberRole.VOTER), await_result)


def _plan_transfer(alias: str, name: str, *, timeout_s: float) -> PlannedChange:
    """Plan to transfer the leadership to a member."""
    status = _status(alias, timeout_s)
    row = _member_row(status, name)
    if status["leader"] == name:
        raise NothingToChange(gettext("Node %(name)s leads already.") % {"name": name})
    if not row["voter"]:
        raise CommandRefused(
            gettext(
                "Node %(name)s has no vote and cannot lead. First: manage.py raftctl promote "
                "%(name)s."
            )
            % {"name": name}
        )
    if row["state"] == MemberState.DOWN:
        raise CommandRefused(
            gettext("Node %(name)s cannot be reached. Start its raftnode first.") % {"name": name}
        )

    def await_result() -> str:
        if _wait_for_status(alias, timeout_s, lambda now: now["leader"] == name):
            return gettext("Node %(name)s leads now.") % {"name": name}
        raise CommandRefused(
            gettext(
                "Node %(name)s did not take over in time. See what is the matter: manage.py "
                "raftctl status."
            )
            % {"name": name}
        )

    return PlannedChange(HandOver(row["member"]), await_result)


_PLANNERS: Mapping[str, Callable[..., PlannedChange]] = {
    "add": _plan_add,
    "remove": _plan_remove,
    "replace": _plan_replace,
    "promote": _plan_promote,
    "transfer": _plan_transfer,
}


def _status(alias: str, timeout_s: float) -> dict[str, Any]:
    return wait_for_leader(alias, timeout_s=timeout_s, level=MEMBERS_LEVEL)


def _member_row(status: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    """Return a member's row of the status. Of two with this name, prefer the one that stays."""
    rows = [row for row in status["members"] if row["id"] == name]
    if not rows:
        names = ", ".join(sorted({row["id"] for row in status["members"]}))
        raise NothingToChange(
            gettext("Node %(name)s is no member; members are: %(names)s.")
            % {"name": name, "names": names}
        )
    found: Mapping[str, Any] = next((row for row in rows if row["wanted"] != "leaving"), rows[0])
    return found


def _states(status: Mapping[str, Any]) -> dict[str, str]:
    return {row["id"]: row["state"] for row in status["members"]}


def check_majority_remains(status: Mapping[str, Any], name: str) -> None:
    """Refuse to remove a member if the remaining voters could not form a majority now."""
    others = sorted(row["id"] for row in status["members"] if row["voter"] and row["id"] != name)
    if not others:
        raise CommandRefused(
            gettext("Node %(name)s is the only member with a vote. Let another join first.")
            % {"name": name}
        )
    states = _states(status)
    # A member that is far behind acknowledges no new entry until it has caught up.
    silent = [other for other in others if states[other] in {MemberState.DOWN, MemberState.BEHIND}]
    if 2 * (len(others) - len(silent)) <= len(others):
        raise CommandRefused(
            gettext(
                "Without %(name)s the cluster would have no majority, since %(silent)s cannot be "
                "reached or is behind. Start or replace %(silent)s first, or wait until "
                "manage.py raftctl status shows it in step."
            )
            % {"name": name, "silent": ", ".join(silent)}
        )


def _is_gone(status: Mapping[str, Any], member: str) -> bool:
    return all(row["member"] != member for row in status["members"])


def _wait_for_status(
    alias: str,
    timeout_s: float,
    condition: Callable[[dict[str, Any]], bool],
    wait_s: float | None = None,
) -> bool:
    """Poll the status until it meets `condition`, and return whether it did so in time."""
    deadline = time.monotonic() + (wait_s or RESULT_TIMEOUT_S)
    while time.monotonic() < deadline:
        try:
            if condition(get_status(alias, timeout_s=timeout_s)):
                return True
        except Unreachable:
            return False  # This machine was removed, so its raftnode has exited.
        time.sleep(POLL_S)
    return False
