"""Fetches the status of this machine's raftnode, or says why there is none."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext, ngettext

from raftdjango.client.interface import failure_reason
from raftdjango.client.socket import NotRunning
from raftdjango.client.starter import starter_for
from raftdjango.conf import get_settings
from raftdjango.data_dir.lock import last_exit_reason
from raftdjango.exceptions import ReplicationError
from raftdjango.node.members.versions import mixed_releases_warning
from raftdjango.node.problems import Kind, Problem
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.replicas import replica_problem, with_cluster
from raftdjango.ops.local_node import node_client

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.client.interface import NodeClient
    from raftdjango.wire.status import Status

POLL_S = 0.1
MEMBER_TIMEOUT_S = 2.0
"""The longest that a replica's status waits for a member's."""
START_COMMAND = "manage.py raftnode"


class Unreachable(Exception):
    """This machine's raftnode gave no status. The message says what to do."""


def get_status(alias: str, *, timeout_s: float, may_start: bool = False) -> Status:
    """Return the status of this machine's raftnode, or raise `Unreachable`.

    With `may_start`, a project without `NODES` gets a raftnode, which stays while this process uses
    it. A replica's status has what a member says of the cluster, if one answers.
    """
    try:
        client = node_client(alias)
        if may_start:
            with suppress(NotRunning):
                return _ask(client, timeout_s)
            _start_node(alias)
        return _ask(client, timeout_s)
    except (ReplicationError, OSError) as error:
        raise Unreachable(_why_unreachable(error)) from error


def _ask(client: NodeClient, timeout_s: float) -> Status:
    status = client.status(timeout_s=timeout_s)
    if "replica" in status:
        with suppress(ReplicationError):
            theirs = client.status(timeout_s=min(timeout_s, MEMBER_TIMEOUT_S), of_member=True)
            if theirs["members"]:
                return with_cluster(status, theirs)
    return status


def _start_node(alias: str) -> None:
    try:
        if starter := starter_for(alias):
            starter.start()
    except ReplicationError as error:
        raise Unreachable(str(error)) from error


def _why_unreachable(error: Exception) -> str:
    """Return a message that says why there is no status, and what to try next."""
    start = gettext("Start it with: %(command)s.") % {"command": START_COMMAND}
    if explanation := last_exit_reason(get_settings().data_dir):
        text = gettext("The raftnode of this machine had to end: %(explanation)s") % {
            "explanation": explanation
        }
        return text if START_COMMAND in explanation else f"{text} {start}"
    reason, has_remedy = failure_reason(error)
    text = gettext("The raftnode of this machine gives no status: %(reason)s.")
    text %= {"reason": reason.rstrip(".")}
    if not has_remedy:
        text += " " + gettext("Is it running?") + " " + start
    return text


def polling(seconds: float, pause_s: float = POLL_S) -> Iterator[None]:
    """Yield at once, and again after each pause until `seconds` have passed."""
    deadline = time.monotonic() + seconds
    yield
    while time.monotonic() < deadline:
        time.sleep(pause_s)
        yield


def is_open(status: Status) -> bool:
    """Return False for the short status of a member whose database is closed.

    Such a member is joining, healing or reopening its database. It knows nothing of the others.
    """
    return bool(status["members"]) or "replica" in status


def wait_until_open(alias: str, *, timeout_s: float) -> Status:
    """Return the status once the database is open. After `timeout_s`, raise `Unreachable`."""
    for _ in polling(timeout_s):
        status = get_status(alias, timeout_s=timeout_s)
        if is_open(status):
            return status
    raise Unreachable(status["health"]["summary"])


def wait_for_leader(alias: str, *, timeout_s: float, level: int) -> Status:
    """Return the status once there is a leader and the cluster works at `level` or higher.

    A new cluster takes a few seconds to raise its level. After `timeout_s`, raise `OperationAborted`.
    """
    for _ in polling(timeout_s):
        status = get_status(alias, timeout_s=timeout_s, may_start=True)
        if status["leader"] is not None and status["level"] >= level:
            return status
    if status["cluster_id"] and not is_open(status):
        raise OperationAborted(
            gettext("Nothing was changed, since this machine is not ready: %(reason)s.")
            % {"reason": status["not_ready_reason"].rstrip(".")}
        )
    if status["leader"] is None and status["cluster_id"]:
        raise OperationAborted(
            gettext(
                "No leader is known, so most likely no majority of the members can be reached, "
                "and nothing can be changed. See which ones have to be started: manage.py "
                "raftctl status."
            )
        )
    if not status["cluster_id"]:
        raise OperationAborted(
            gettext("Nothing was changed, since this machine is in no cluster yet: %(reason)s.")
            % {"reason": status["not_ready_reason"].rstrip(".")}
        )
    raise OperationAborted(
        gettext(
            "The members work at level %(level)d, and this command needs level %(needed)d. "
            "Install the newest release on all members, start them all, and try again after a "
            "few seconds. If a member has lost its DATA_DIR, the level cannot rise: stop all "
            "raftnodes, and go on from one with manage.py raftctl recover."
        )
        % {"level": status["level"], "needed": level}
    )


def role_name(role: str | None) -> str:
    """Return a role as operators see it, with hyphens for underscores."""
    return (role or "").replace("_", "-")


def notes_of(status: Status, alias: str) -> list[Problem]:
    """Return what an operator should know about a node, although it does not affect the health."""
    node = status.get("node")
    details = {
        Kind.REPLICA: replica_problem(status),
        Kind.RELEASES: mixed_releases_warning(status.get("members") or ()),
    }
    if held_up_by := status.get("log_held_up_by"):
        text = gettext("The log is long, since part of it is kept for %(members)s to catch up.")
        details[Kind.LOG] = text % {"members": ", ".join(held_up_by)}
    if entry := status.get("long_entry"):
        details[Kind.LONG_ENTRY] = (
            f"{node} has been applying entry {entry['index']} for {entry['seconds']} s "
            f"(tables: {', '.join(entry['tables']) or 'unknown'}); later writes wait for it."
        )
    if healed := status.get("healed"):
        details[Kind.HEALED] = f"{node} has {healed}"
    return [
        Problem.create(kind, detail, database=alias) for kind, detail in details.items() if detail
    ]


def ago(milliseconds: int | None) -> str:
    """Return an age as text such as "4 seconds ago", or an empty string for None."""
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
