"""`raftctl reject`: has all nodes reject the entry on which they are stuck.

The checks here only give the operator a clear answer. `node/raft/stuck/` makes the rejection safe.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings, group_of, raftctl
from raftdjango.node.link.calls import RejectEntry
from raftdjango.node.link.remote import Caller
from raftdjango.node.raft.stuck.rejection import PROMISE_MS, REPORT_VALID_S
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.health.status import Unreachable, get_status, is_open, polling, wait_for_leader
from raftdjango.wire.peer_pb2 import StuckEntry

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.wire.status import StuckEntryStatus

DECISION_S = PROMISE_MS / 1000 + 10
_STUCK = {
    "applying": "is still applying it",
    "failed": "has stopped at it",
    "silent": "does not answer",
    "behind": "has not reached it",
}
"""What `raftctl reject` says of a member, by the member's progress with the entry."""


def find_stuck_entry(
    alias: str, index: int, lost: Sequence[str], *, timeout_s: float
) -> StuckEntryStatus:
    """Return the status of the stuck entry, or raise `OperationAborted` if it cannot be rejected.

    `index` is the entry that the operator means, or 0 for any.
    """
    # A node needs some seconds to notice that an entry is long, and to hear from the others.
    for _ in polling(REPORT_VALID_S):
        entry = wait_for_leader(alias, timeout_s=timeout_s, level=1).get("stuck_entry")
        if entry and "silent" not in entry["members"].values():
            break
    if entry is None:
        raise OperationAborted(
            "Nothing was changed: this machine is not stuck on any entry. See the others: "
            "manage.py raftctl status."
        )
    if index not in {0, entry["index"]}:
        raise OperationAborted(
            f"Nothing was changed: this machine is stuck on entry {entry['index']}, not on {index}."
        )
    if reason := _why_not(alias, entry["members"], lost):
        raise OperationAborted(f"Entry {entry['index']} cannot be rejected: {reason}")
    return entry


def _why_not(alias: str, members: dict[str, str], lost: Sequence[str]) -> str:
    if applied := [name for name, progress in members.items() if progress == "applied"]:
        return (
            f"{' and '.join(applied)} applied it. To have this machine copy the result instead: "
            f"{raftctl('resync', group_of(alias))}."
        )
    for name in lost:
        if members.get(name) != "silent":
            return f"{name} is not lost, it {'answers' if name in members else 'is no member'}."
    for name, progress in members.items():
        if progress == "silent" and name not in lost:
            return (
                f"{name} does not answer, and may have applied it. Start that raftnode with this "
                f"release, or if the machine is gone for good, add: --lost {name}."
            )
    return ""


def format_stuck_entry(entry: StuckEntryStatus, lost: Sequence[str]) -> str:
    """Return what `raftctl reject` shows of the entry before it asks."""
    lines = [f"Entry {entry['index']} (tables: {', '.join(entry['tables']) or 'unknown'}):"]
    lines += [f"  {name} {_STUCK[progress]}" for name, progress in entry["members"].items()]
    if entry["error"]:
        lines.append(f"The error on this machine: {entry['error']}")
    if entry["restarted"]:
        lines.append(
            f"Restarted since the entry came: {', '.join(entry['restarted'])}. If such a machine "
            "has lost power or its database, it may have applied and confirmed the entry before."
        )
    lines += [
        f"{name} will be removed from the cluster. If it has applied the entry, a write that it "
        "has confirmed is lost."
        for name in lost
    ]
    return "\n".join(lines)


def reject(
    alias: str,
    entry: StuckEntryStatus,
    lost: Sequence[str],
    *,
    timeout_s: float,
    asked_by: str = "",
) -> None:
    """Have all nodes reject the entry that the operator has seen, and wait for their decision."""
    settings, index = get_settings(), entry["index"]
    try:
        with Caller.of_machine(settings, group_of(alias)).member(settings.node_id) as node:
            node.call_blocking(
                RejectEntry(StuckEntry(index=index, lost=lost, restarted=entry["restarted"]))
            )
    except OSError as error:
        raise OperationAborted(
            f"This machine's raftnode did not take the request: {error}."
        ) from error
    for _ in polling(DECISION_S):
        with suppress(Unreachable):  # The raftnode is being restarted.
            if not is_open(status := get_status(alias, timeout_s=timeout_s)):
                continue
            if index in status["rejected_entries"]:
                note(alias, "rejection", f"Entry {index:,} was rejected.", asked_by=asked_by)
                return
            if status["applied_index"] >= index:
                raise OperationAborted(f"Entry {index} was applied meanwhile, and is not rejected.")
    raise OperationAborted(
        f"The members have not agreed to reject entry {index}: one may have applied it meanwhile, "
        "or stopped answering. See where they are: manage.py raftctl status."
    )
