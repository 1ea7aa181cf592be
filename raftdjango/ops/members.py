"""Changes members and leader of a cluster, for `raftctl` and the admin.

Every change is an entry that any machine may propose; the leader carries it out.  `steer` says what it has
come to, and raises `CommandRefused` with what to do instead.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import connections
from django.utils.translation import gettext

from raftdjango.backends.sqlite3 import commit
from raftdjango.checks.reading import NAME_PATTERN, NAME_RULE, url_problem
from raftdjango.conf import get_settings, replicated_aliases
from raftdjango.entries import MEMBERS_LEVEL, ChangeMember, HandOver, MemberRole, member_id
from raftdjango.ops import status as cluster_status
from raftdjango.ops.status import Health

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from raftdjango.entries import Body

WAIT_S = 15.0
"""For what the leader makes of a change; longer, it goes on by itself."""
LOOK_S = 0.1


class CommandRefused(Exception):
    """Nothing was changed; says why, and what to do."""


class Done(CommandRefused):
    """There is nothing to change."""


class Change(NamedTuple):
    """What has to be proposed, and what it has come to."""

    body: Body
    outcome: Callable[[], str]


def steer(
    verb: str, name: str, *more: str, timeout_s: float, aliases: Sequence[str] | None = None
) -> str:
    """Do what `verb` says in these databases, if it may be done in all; `None`: in all that are replicated.

    A member is a machine, whose raftnode ends when it is removed from one of them: so all are told before
    the first one has come to anything.
    """
    changes: dict[str, Change] = {}
    done: list[Done] = []
    for alias in replicated_aliases() if aliases is None else aliases:
        try:
            changes[alias] = VERBS[verb](alias, name, *more, timeout_s=timeout_s)
        except Done as nothing:
            done.append(nothing)
    if not changes:
        raise done[0]
    for alias, change in changes.items():
        _propose(alias, change.body)
    return "\n".join(dict.fromkeys(change.outcome() for change in changes.values()))


def _add(alias: str, name: str, url: str, *, timeout_s: float) -> Change:
    """Let a machine of this name join."""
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
        raise Done(
            gettext(
                "Node %(name)s is a member already. If that machine is gone: manage.py raftctl replace %(name)s."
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
    return Change(
        ChangeMember(member_id(name, b""), url, role=MemberRole.EXPECTED),
        lambda: gettext("Node %(name)s may join: start its raftnode.") % {"name": name},
    )


def _remove(alias: str, name: str, *, timeout_s: float) -> Change:
    """Remove a member for good."""
    status = _status(alias, timeout_s)
    if name in status["expected"]:
        return Change(
            ChangeMember(member_id(name, b""), role=MemberRole.GONE),
            lambda: gettext("Node %(name)s may not join any more.") % {"name": name},
        )
    row = _member(status, name)
    _check_rest(status, name)

    def outcome() -> str:
        done = _wait(alias, timeout_s, lambda now: _is_gone(now, row["member"]))
        text = (
            gettext("Node %(name)s is no member any more.")
            if done
            else gettext("Node %(name)s is being removed.")
        )
        return text % {"name": name}

    return Change(ChangeMember(row["member"], role=MemberRole.LEAVING), outcome)


def _replace(alias: str, name: str, *, timeout_s: float) -> Change:
    """Remove a member that is gone, and let a new machine of its name join."""
    status = _status(alias, timeout_s)
    address = status["expected"].get(name)
    if address is None:
        address = _member(status, name)["address"]
        # A node that has just ended is missed after two election timeouts; followers hear of it a second later.
        missed_s = 2 * get_settings().election_timeout_ms / 1000 + 1.5
        if name == status["node"] or not _wait(
            alias, timeout_s, lambda now: _health(now).get(name) is not Health.GOOD, missed_s
        ):
            raise CommandRefused(
                gettext(
                    "Node %(name)s is in step. Stop its raftnode first, if another machine is to take its place."
                )
                % {"name": name}
            )
    return Change(
        ChangeMember(member_id(name, b""), address, role=MemberRole.EXPECTED),
        lambda: (
            gettext(
                "A new machine may join as %(name)s: start its raftnode, with an empty DATA_DIR and without a "
                "database file."
            )
            % {"name": name}
        ),
    )


def _promote(alias: str, name: str, *, timeout_s: float) -> Change:
    """Give an observer a vote."""
    row = _member(_status(alias, timeout_s), name)
    if row["voter"]:
        raise Done(gettext("Node %(name)s has a vote already.") % {"name": name})

    def outcome() -> str:
        if _wait(alias, timeout_s, lambda now: _member(now, name)["voter"]):
            return gettext("Node %(name)s has a vote now.") % {"name": name}
        return gettext("Node %(name)s will have a vote as soon as it has caught up.") % {
            "name": name
        }

    return Change(ChangeMember(row["member"], role=MemberRole.VOTER), outcome)


def _transfer(alias: str, name: str, *, timeout_s: float) -> Change:
    """Have another member lead."""
    status = _status(alias, timeout_s)
    row = _member(status, name)
    if status["leader"] == name:
        raise Done(gettext("Node %(name)s leads already.") % {"name": name})
    if not row["voter"]:
        raise CommandRefused(
            gettext(
                "Node %(name)s has no vote and cannot lead. First: manage.py raftctl promote %(name)s."
            )
            % {"name": name}
        )
    if _health(status)[name] in {Health.SILENT, Health.UNHEARD}:
        raise CommandRefused(
            gettext("Node %(name)s cannot be reached. Start its raftnode first.") % {"name": name}
        )

    def outcome() -> str:
        if _wait(alias, timeout_s, lambda now: now["leader"] == name):
            return gettext("Node %(name)s leads now.") % {"name": name}
        raise CommandRefused(
            gettext(
                "Node %(name)s did not take over in time. See what is the matter: manage.py raftctl status."
            )
            % {"name": name}
        )

    return Change(HandOver(row["member"]), outcome)


VERBS: Mapping[str, Callable[..., Change]] = {
    "add": _add,
    "remove": _remove,
    "replace": _replace,
    "promote": _promote,
    "transfer": _transfer,
}


def _status(alias: str, timeout_s: float) -> dict[str, Any]:
    return settled(alias, timeout_s=timeout_s, level=MEMBERS_LEVEL)


def settled(alias: str, *, timeout_s: float, level: int) -> dict[str, Any]:
    """The status once there is a leader and the level is reached: a new cluster raises it within seconds."""
    deadline = time.monotonic() + timeout_s
    while True:
        status = cluster_status.ask(alias, timeout_s=timeout_s)
        is_settled = status["leader"] is not None and status["level"] >= level
        if is_settled:
            return status
        if time.monotonic() > deadline:
            break
        time.sleep(LOOK_S)
    if status["leader"] is None and status["cluster_id"]:
        raise CommandRefused(
            gettext(
                "No leader is known, so most likely no majority of the members can be reached, and nothing "
                "can be changed. See which ones have to be started: manage.py raftctl status."
            )
        )
    if not status["cluster_id"]:
        raise CommandRefused(
            gettext("Nothing was changed, since this machine is in no cluster yet: %(reason)s.")
            % {"reason": status["not_ready_reason"]}
        )
    raise CommandRefused(
        gettext(
            "The members work at level %(level)d, and this command needs level %(needed)d. Install the newest "
            "release on all members, start them all, and try again after a few seconds."
        )
        % {"level": status["level"], "needed": level}
    )


def _propose(alias: str, body: Body) -> None:
    outcome = commit.propose_body(connections[alias].replication, body)  # type: ignore[attr-defined]
    commit.raise_verdict(outcome)


def _member(status: Mapping[str, Any], name: str) -> Mapping[str, Any]:
    rows = [row for row in status["members"] if row["id"] == name]
    if not rows:
        names = ", ".join(sorted({row["id"] for row in status["members"]}))
        raise Done(
            gettext("Node %(name)s is no member; members are: %(names)s.")
            % {"name": name, "names": names}
        )
    here: Mapping[str, Any] = next((row for row in rows if row["wanted"] != "leaving"), rows[0])
    return here


def _health(status: Mapping[str, Any]) -> dict[str, Health]:
    return {member.id: member.health for member in cluster_status.members(status)}


def _check_rest(status: Mapping[str, Any], name: str) -> None:
    """Refuse to remove a member without which the others cannot decide."""
    others = sorted(row["id"] for row in status["members"] if row["voter"] and row["id"] != name)
    if not others:
        raise CommandRefused(
            gettext("Node %(name)s is the only member with a vote. Let another join first.")
            % {"name": name}
        )
    health = _health(status)
    # One that is far behind acknowledges nothing new until it has caught up.
    lacking = {Health.SILENT, Health.UNHEARD, Health.BEHIND}
    silent = [other for other in others if health[other] in lacking]
    if 2 * (len(others) - len(silent)) <= len(others):
        raise CommandRefused(
            gettext(
                "Without %(name)s the cluster would have no majority, since %(silent)s cannot be reached or is "
                "behind. Start or replace %(silent)s first, or wait until manage.py raftctl status shows it in step."
            )
            % {"name": name, "silent": ", ".join(silent)}
        )


def _is_gone(status: Mapping[str, Any], member: str) -> bool:
    return all(row["member"] != member for row in status["members"])


def _wait(
    alias: str,
    timeout_s: float,
    condition: Callable[[dict[str, Any]], bool],
    wait_s: float | None = None,
) -> bool:
    """Wait until the status shows it; False: not in time."""
    deadline = time.monotonic() + (wait_s or WAIT_S)
    while time.monotonic() < deadline:
        try:
            if condition(cluster_status.ask(alias, timeout_s=timeout_s)):
                return True
        except cluster_status.Unreachable:
            return False  # This machine itself was removed.
        time.sleep(LOOK_S)
    return False
