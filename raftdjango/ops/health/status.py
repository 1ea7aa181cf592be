"""Fetch the status of the local raftnode, and explain the cause if the status is unavailable."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext, ngettext

from raftdjango.backends.node_client.interface import failure_reason
from raftdjango.backends.node_client.socket import NotRunning
from raftdjango.backends.node_client.starter import starter_for
from raftdjango.conf import get_settings
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.data_dir.lock import last_exit_reason
from raftdjango.node.members.versions import mixed_releases_warning
from raftdjango.node.problems import Problem, ProblemKind, with_reason
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.replicas import replica_problem, with_cluster_status
from raftdjango.ops.local_node import node_client
from raftdjango.utils.advice import HERE, command, instruction
from raftdjango.utils.polling import polling
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from raftdjango.backends.node_client.interface import NodeClient
    from raftdjango.formats.wire.status import LoadStatus, Status

MEMBER_TIMEOUT_S = 2.0
"""Maximum time that a replica waits for a member's status."""
START_COMMAND = re.compile(
    r"(manage\.py|-manage|raftdjango manage) raftnode|raftdjango (start|run)"
)
"""Finds advice on how to start the raftnode, including that of an earlier release."""


class Unreachable(Exception):
    """The local raftnode did not return a status. The message gives the next step."""


def get_status(alias: str, *, timeout_s: float, may_start: bool = False) -> Status:
    """Return the status of the local raftnode, or raise `Unreachable`.

    If `may_start` is true and the project does not set `NODES`, start a raftnode on demand. That
    raftnode keeps running while this process uses it. On a replica, the status includes the
    cluster-wide fields from a member, provided that a member responds.
    """
    try:
        client = node_client(alias)
        if may_start:
            with suppress(NotRunning):
                return _request_status(client, timeout_s)
            _start_node(alias)
        return _request_status(client, timeout_s)
    except (ReplicationError, OSError) as error:
        raise Unreachable(_describe_unreachable(error)) from error


def _request_status(client: NodeClient, timeout_s: float) -> Status:
    status = client.status(timeout_s=timeout_s)
    if "replica" in status:
        with suppress(ReplicationError):
            member_timeout_s = min(timeout_s, MEMBER_TIMEOUT_S)
            member_status = client.status(timeout_s=member_timeout_s, of_member=True)
            if member_status["members"]:
                return with_cluster_status(status, member_status)
    return status


def _start_node(alias: str) -> None:
    try:
        if starter := starter_for(alias):
            starter.start()
    except ReplicationError as error:
        raise Unreachable(str(error)) from error


def _describe_unreachable(error: Exception) -> str:
    """Return a message that explains why the status is unavailable and what to try next."""
    start_advice = gettext("If the raftnode is not running, start it with '%(command)s'.") % {
        "command": command("start", node=HERE)
    }
    if exit_reason := last_exit_reason(get_settings().data_dir):
        text = gettext("The raftnode on this machine exited with an error: %(reason)s") % {
            "reason": exit_reason
        }
        has_remedy = START_COMMAND.search(exit_reason) is not None
    else:
        reason, has_remedy = failure_reason(error)
        text = with_reason(gettext("The raftnode on this machine did not return a status."), reason)
    return text if has_remedy else f"{text} {start_advice}"


def is_open(status: Status) -> bool:
    """Return whether the status comes from a replica or from a member whose database is open.

    While a member is joining, healing or reopening its database, it returns a reduced status with
    no information about the other members.
    """
    return bool(status["members"]) or "replica" in status


def wait_until_open(alias: str, *, timeout_s: float) -> Status:
    """Wait until the database is open and return the status. Raise `Unreachable` on timeout."""
    for _ in polling(timeout_s):
        status = get_status(alias, timeout_s=timeout_s)
        if is_open(status):
            return status
    raise Unreachable(status["health"]["summary"])


def wait_for_leader(alias: str, *, timeout_s: float, format_version: int) -> Status:
    """Wait until the cluster has a leader and supports `format_version`, and return the status.

    A new cluster needs a few seconds to upgrade its format version. Raise `OperationAborted` on
    timeout.
    """
    for _ in polling(timeout_s):
        status = get_status(alias, timeout_s=timeout_s, may_start=True)
        if status["leader"] is not None and status["level"] >= format_version:
            return status
    raise OperationAborted(_describe_cannot_commit(status, format_version))


def _describe_cannot_commit(status: Status, format_version: int) -> str:
    """Return a message that explains why `wait_for_leader()` timed out."""
    if not status["cluster_id"]:
        return with_reason(
            gettext("Nothing was changed, because this machine has not joined a cluster yet."),
            status["not_ready_reason"],
        )
    if not is_open(status):
        return with_reason(
            gettext("Nothing was changed, because this machine is not ready."),
            status["not_ready_reason"],
        )
    if status["leader"] is None:
        return gettext(
            "Nothing can be changed, because no leader is known. A majority of the members is "
            "probably unreachable. To see which members need to be started, %(advice)s."
        ) % {"advice": instruction("status")}
    return gettext(
        "The cluster uses format version %(current)d, but this command requires format version "
        "%(required)d. Install the latest release on all members, start them all, and try again "
        "after a few seconds. If a member has lost its DATA_DIR, the format version cannot be "
        "upgraded. In that case, stop all raftnodes and run '%(command)s' for one machine."
    ) % {
        "current": status["level"],
        "required": format_version,
        "command": command("recover", node="NODE"),
    }


def role_name(role: str | None) -> str:
    """Return the display name of a role, in which underscores are replaced with hyphens."""
    return (role or "").replace("_", "-")


def collect_notes(status: Status, alias: str) -> list[Problem]:
    """Return information about a node that is useful to the operator but doesn't affect health."""
    node = status.get("node")
    details = {
        ProblemKind.REPLICA: replica_problem(status),
        ProblemKind.RELEASES: mixed_releases_warning(status.get("members") or ()),
        ProblemKind.OVERLOADED: describe_overload(status.get("load")),
        ProblemKind.LONG_ROW_LOCK: status.get("long_row_lock"),
    }
    if lagging_members := status.get("log_held_up_by"):
        text = gettext(
            "The log is longer than usual, because old entries are kept so that %(members)s can "
            "catch up."
        )
        details[ProblemKind.LOG] = text % {"members": ", ".join(lagging_members)}
    if entry := status.get("long_entry"):
        tables = ", ".join(entry["tables"]) or "unknown"
        details[ProblemKind.LONG_ENTRY] = (
            f"{node} has been applying entry {entry['index']} for {entry['seconds']} s "
            f"(tables: {tables}). Later writes must wait until it finishes."
        )
    if healed := status.get("healed"):
        # In every release, the `healed` value is a verb phrase that begins with "healed".
        details[ProblemKind.HEALED] = f"{node} has {healed}"
    return [
        Problem.create(kind, detail, database=alias) for kind, detail in details.items() if detail
    ]


def describe_overload(load: LoadStatus | None) -> str | None:
    """Return sentences about a database's overload, or None if it is not overloaded."""
    if not load or not load["overloaded"]:
        return None
    sentences = [gettext("The site is overloaded.")]
    if count := load["rejected_requests"]:
        text = ngettext(
            "In the last 30 seconds, %(count)d request was rejected with status 503.",
            "In the last 30 seconds, %(count)d requests were rejected with status 503.",
            count,
        )
        sentences.append(text % {"count": count})
    if load["lock_held_s"]:
        holders = [f"{name} ({seconds:.1f} s)" for name, seconds in load["lock_held_s"].items()]
        text = gettext(
            "Transactions waited %(wait_s).1f s on average for the write lock, which was held "
            "longest by: %(holders)s."
        )
        sentences.append(text % {"wait_s": load["lock_wait_s"], "holders": ", ".join(holders)})
    return " ".join(sentences)


def format_time_ago(milliseconds: int | None) -> str:
    """Format an elapsed time, for example as "4 s ago". Return "" if the time is None."""
    if milliseconds is None:
        return ""
    if milliseconds < 1000:
        return gettext("%(count)d ms ago") % {"count": milliseconds}
    return gettext("%(age)s ago") % {"age": format_duration(milliseconds / 1000)}
