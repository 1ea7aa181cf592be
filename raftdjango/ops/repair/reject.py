"""`raftctl reject`: make all nodes reject the log entry on which they are stuck.

The checks in this module exist only to give the operator clear error messages. The safety of a
rejection is guaranteed by the protocol in `node/raft/stuck/`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import database_arguments, get_settings, group_of
from raftdjango.formats.wire.peer_pb2 import StuckEntry
from raftdjango.node.link.calls import RejectEntry
from raftdjango.node.link.remote import Caller
from raftdjango.node.problems import sentence
from raftdjango.node.raft.stuck.rejection import PROMISE_DURATION_MS, REPORT_AGE_S_MAX
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.status import Unreachable, get_status, is_open, wait_for_leader
from raftdjango.utils.advice import instruction
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.formats.wire.status import StuckEntryStatus

DECISION_TIMEOUT_S = PROMISE_DURATION_MS / 1000 + 10
"""How long to wait for the members to agree on a rejection."""
_PROGRESS_MESSAGES = {
    "applying": "{name} is still applying the entry.",
    "failed": "{name} failed to apply the entry.",
    "silent": "{name} is not responding.",
    "behind": "{name} has not reached the entry yet.",
}
"""The message to display for a member, keyed by the member's progress on the stuck entry."""


def find_stuck_entry(
    alias: str, index: int, lost_members: Sequence[str], *, timeout_s: float
) -> StuckEntryStatus:
    """Return the status of the stuck entry, or raise `OperationAborted` if it cannot be rejected.

    `index` is the log index that the operator specified, or 0 to accept any stuck entry.
    `lost_members` lists the members that the operator has declared permanently lost.
    """
    # A node needs a few seconds to detect a slow entry and to receive the other members' reports.
    for _ in polling(REPORT_AGE_S_MAX):
        entry = wait_for_leader(alias, timeout_s=timeout_s, format_version=1).get("stuck_entry")
        if entry and "silent" not in entry["members"].values():
            break
    if entry is None:
        raise OperationAborted(
            "Nothing was changed, because this machine is not stuck on any entry. To check the "
            f"other machines, {instruction('status')}."
        )
    if index not in {0, entry["index"]}:
        raise OperationAborted(
            f"Nothing was changed, because this machine is stuck on entry {entry['index']}, not on "
            f"entry {index}."
        )
    _check_not_applied(alias, entry)
    _check_lost_members(entry, lost_members)
    return entry


def _check_not_applied(alias: str, entry: StuckEntryStatus) -> None:
    """Raise `OperationAborted` if a member reports that it has applied the entry."""
    applied_by = [name for name, progress in entry["members"].items() if progress == "applied"]
    if applied_by:
        arguments = [get_settings().node_id, *database_arguments(group_of(alias))]
        raise OperationAborted(
            f"Entry {entry['index']} cannot be rejected, because {' and '.join(applied_by)} "
            "already applied it. To download a snapshot that includes the entry instead, "
            f"{instruction('resync', *arguments)}."
        )


def _check_lost_members(entry: StuckEntryStatus, lost_members: Sequence[str]) -> None:
    """Raise `OperationAborted` unless `lost_members` lists exactly the unresponsive members."""
    index = entry["index"]
    members = entry["members"]
    for name in lost_members:
        if name not in members:
            raise OperationAborted(
                f"Entry {index} cannot be rejected with --lost {name}, because {name} is not a "
                "member."
            )
        if members[name] != "silent":
            raise OperationAborted(
                f"Entry {index} cannot be rejected with --lost {name}, because {name} is still "
                "responding."
            )
    for name, progress in members.items():
        if progress == "silent" and name not in lost_members:
            raise OperationAborted(
                f"Entry {index} cannot be rejected, because {name} is not responding and may have "
                "applied it. Start that machine's raftnode with this release of raftdjango. If "
                f"the machine is permanently lost, add the option --lost {name}."
            )


def format_stuck_entry(entry: StuckEntryStatus, lost_members: Sequence[str]) -> str:
    """Return the summary that `raftctl reject` displays before it asks for confirmation."""
    tables = ", ".join(entry["tables"]) or "unknown"
    lines = [f"Entry {entry['index']} (tables: {tables}):"]
    for name, progress in entry["members"].items():
        lines.append("  " + _PROGRESS_MESSAGES[progress].format(name=name))
    if entry["error"]:
        lines.append(f"This machine reported the following error: {entry['error']}")
    if entry["restarted"]:
        lines.append(
            "These members have restarted since they received the entry: "
            f"{', '.join(entry['restarted'])}. A member that lost power or lost its database may "
            "have applied and acknowledged the entry before the restart."
        )
    lines.extend(
        f"{name} will be removed from the cluster. If that member has applied the entry, an "
        "acknowledged write will be lost."
        for name in lost_members
    )
    return "\n".join(lines)


def reject(
    alias: str,
    entry: StuckEntryStatus,
    lost_members: Sequence[str],
    *,
    timeout_s: float,
    asked_by: str = "",
) -> None:
    """Request the rejection of the entry that the operator confirmed, and wait for the decision."""
    settings = get_settings()
    index = entry["index"]
    try:
        with Caller.of_machine(settings, group_of(alias)).member(settings.node_id) as node:
            node.call_blocking(
                RejectEntry(
                    StuckEntry(index=index, lost=lost_members, restarted=entry["restarted"])
                )
            )
    except OSError as error:
        raise OperationAborted(
            f"The raftnode on this machine did not accept the request: {sentence(error)}"
        ) from error
    for _ in polling(DECISION_TIMEOUT_S):
        with suppress(Unreachable):  # The raftnode may be restarting.
            status = get_status(alias, timeout_s=timeout_s)
            if not is_open(status):
                continue
            if index in status["rejected_entries"]:
                text = f"Entry {index:,} was rejected."
                record_event(alias, "rejection", text, asked_by=asked_by)
                return
            if status["applied_index"] >= index:
                raise OperationAborted(
                    f"Entry {index} was not rejected, because it was applied in the meantime."
                )
    raise OperationAborted(
        f"The members have not agreed to reject entry {index}. A member may have applied the "
        "entry in the meantime or stopped responding. To check the members' progress, "
        f"{instruction('status')}."
    )
