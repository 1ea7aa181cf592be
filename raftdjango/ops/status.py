"""Turns a raftnode's status into what `raftctl` and the admin show.

It asks this machine's raftnode for the status, and the others only whether they are ready.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any

import requests
from django.db import connections
from django.utils.translation import gettext, ngettext
from django.utils.translation import gettext_lazy as _

from raftdjango.conf import get_settings
from raftdjango.exceptions import ReplicationError
from raftdjango.file_permissions import RUN_AS_ONE
from raftdjango.node.data_dir import why_it_ended

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from django.utils.functional import _StrPromise

    from raftdjango.client import NodeClient

START_COMMAND = "manage.py raftnode"
LAG_ENTRIES_MAX = 1000
"""A member that lacks more entries than these is shown as behind."""


class Unreachable(Exception):
    """This machine's raftnode gave no status; the message says what to do."""


class Health(Enum):
    """State of one member.  Values are used in style sheets; `label` is for people."""

    GOOD = "good"
    BEHIND = "behind"
    SILENT = "silent"
    UNHEARD = "unheard"
    NOT_READY = "not-ready"
    UNKNOWN = "unknown"

    @property
    def label(self) -> _StrPromise:
        """For people."""
        return _LABELS[self]


_LABELS = {
    Health.GOOD: _("in step"),
    Health.BEHIND: _("behind"),
    Health.SILENT: _("does not answer"),
    Health.UNHEARD: _("not heard since the election"),
    Health.NOT_READY: _("not ready"),
    Health.UNKNOWN: _("not known here"),
}


@dataclass(frozen=True)
class Member:
    """One member as the asked node sees it."""

    id: str
    address: str
    role: str
    match_index: int | None
    lag: int | None
    last_contact_ms: int | None
    here: bool
    health: Health


def ask(alias: str, *, timeout_s: float) -> dict[str, Any]:
    """This machine's raftnode's status; raises `Unreachable`."""
    try:
        return _client(alias).status(timeout_s=timeout_s)
    except (ReplicationError, OSError) as error:
        raise Unreachable(_explained(error)) from error


def _explained(error: Exception) -> str:
    """Why there is no status, and what to try next."""
    start = gettext("Start it with: %(command)s.") % {"command": START_COMMAND}
    if why := why_it_ended(get_settings().data_dir):
        text = gettext("The raftnode of this machine had to end: %(why)s") % {"why": why}
        return text if START_COMMAND in why else f"{text} {start}"
    # The client's errors are those of a write, which this was not.
    reason = str(error).removeprefix("Nothing was written: ").rstrip(".")
    text = gettext("The raftnode of this machine gives no status: %(reason)s.") % {"reason": reason}
    if START_COMMAND not in reason and RUN_AS_ONE not in reason:
        text += " " + gettext("Is it running?") + " " + start
    return text


def _client(alias: str) -> NodeClient:
    """The client that this thread's connection commits through; most often it is connected."""
    client: NodeClient = connections[alias].replication.client  # type: ignore[attr-defined]
    return client


def members(status: Mapping[str, Any]) -> list[Member]:
    """The members in the order the node gave, judged."""
    silent_ms = 2 * get_settings().election_timeout_ms
    return [_member(status, row, silent_ms) for row in status.get("members") or ()]


def troubles(listed: Sequence[Member], *, timeout_s: float) -> dict[str, str]:
    """Why other members are not ready, by id, in their own words; of those that are, none.

    The leader knows what they have in their logs, and not whether they can apply it.  That they are silent it
    knows, too; where there is no leader, it is told here.
    """
    others = [member for member in listed if not member.here and member.address]
    with ThreadPoolExecutor(max(len(others), 1)) as pool:
        said = pool.map(lambda member: _trouble(member, timeout_s), others)
        return {member.id: why for member, why in zip(others, said, strict=True) if why}


def _trouble(member: Member, timeout_s: float) -> str:
    with requests.Session() as session:
        session.trust_env = False  # Nodes are not behind the proxy to the world.
        try:
            answer = session.get(f"{member.address}/raft/v1/health/ready", timeout=timeout_s)
            return "" if answer.ok else str(answer.json()["detail"])
        except (requests.ConnectionError, requests.Timeout):
            is_news = member.health is Health.UNKNOWN
            return gettext("its raftnode does not answer") if is_news else ""
        except (requests.RequestException, LookupError, TypeError):
            return ""


def _member(status: Mapping[str, Any], row: Mapping[str, Any], silent_ms: int) -> Member:
    here = row.get("id") == status.get("node")
    return Member(
        id=str(row.get("id")),
        address=str(row.get("address") or ""),
        role=role_name(row.get("role")),
        match_index=row.get("match_index"),
        lag=row.get("lag"),
        last_contact_ms=row.get("last_contact_ms"),
        here=here,
        health=_own_health(status) if here else _health(status, row, silent_ms),
    )


def role_name(role: str | None) -> str:
    """For people."""
    return (role or "").replace("_", "-")


def _own_health(status: Mapping[str, Any]) -> Health:
    if status.get("not_ready_reason"):
        return Health.NOT_READY
    behind = (status.get("commit_index") or 0) - (status.get("applied_index") or 0)
    return Health.BEHIND if behind > LAG_ENTRIES_MAX else Health.GOOD


def _health(status: Mapping[str, Any], row: Mapping[str, Any], silent_ms: int) -> Health:
    contact, lag, told = row.get("last_contact_ms"), row.get("lag"), told_ms(status)
    if contact is None:
        # Only a leader hears from all members, and a new one has heard from none yet.
        return Health.UNKNOWN if told is None else Health.UNHEARD
    # That the leader's word is a little old makes no member silent; the leader was heard first-hand.
    if contact - (0 if row.get("role") == "leader" else told or 0) > silent_ms:
        return Health.SILENT
    if lag is not None and lag > LAG_ENTRIES_MAX:
        return Health.BEHIND
    return Health.GOOD


def held_up(members: Sequence[str]) -> str:
    """Why the log is long: `log_held_up_by` for people."""
    return gettext("The log is long, since part of it is kept for %(members)s to catch up.") % {
        "members": ", ".join(members)
    }


def told_ms(status: Mapping[str, Any]) -> int | None:
    """How old the leader's word on the members is; 0 where the leader was asked, None without any."""
    told: int | None = status.get("members_told_ms")
    return told


def reported_by(status: Mapping[str, Any]) -> str:
    """From whom a follower knows what it shows of the others, and how old that is; empty for a leader."""
    leader, told = status.get("leader"), ago(told_ms(status))
    if leader in {None, status.get("node")}:
        return ""
    if not told:
        return gettext(
            "Only the leader knows the state of the other nodes, and %(leader)s has not reported it yet."
        ) % {"leader": leader}
    return gettext("This is what the leader, %(leader)s, reported of the other nodes %(told)s.") % {
        "leader": leader,
        "told": told,
    }


def ago(milliseconds: int | None) -> str:
    """`last_contact_ms` for people; empty where it is not known."""
    if milliseconds is None:
        return ""
    if milliseconds < 1000:
        return gettext("%(count)d ms ago") % {"count": milliseconds}
    seconds = milliseconds // 1000
    if seconds < 120:
        return ngettext("%(count)d second ago", "%(count)d seconds ago", seconds) % {
            "count": seconds
        }
    minutes = seconds // 60
    return ngettext("%(count)d minute ago", "%(count)d minutes ago", minutes) % {"count": minutes}
