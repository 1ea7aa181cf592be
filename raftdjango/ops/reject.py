"""`raftctl reject`: has all nodes reject the entry on which they are stuck.

The checks here only give the operator a clear answer. `node/raft/stuck/` makes the rejection safe.
"""

from __future__ import annotations

import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any

from raftdjango.conf import get_settings, group_of
from raftdjango.node.link.copy_client import CopyClients
from raftdjango.node.raft.stuck.rejection import PROMISE_MS, REPORT_VALID_S
from raftdjango.ops.audit_trail import note
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.status import POLL_S, Unreachable, get_status, wait_for_leader
from raftdjango.wire.peer_pb2 import CopyPart, StuckEntry

if TYPE_CHECKING:
    from collections.abc import Sequence

DECISION_S = PROMISE_MS / 1000 + 10


def find_stuck_entry(
    alias: str, index: int, lost: Sequence[str], *, timeout_s: float
) -> dict[str, Any]:
    """Return the status of the stuck entry, or raise `CommandRefused` if it cannot be rejected.

    `index` is the entry that the operator means, or 0 for any.
    """
    # A node needs some seconds to notice that an entry is long, and to hear from the others.
    deadline = time.monotonic() + REPORT_VALID_S
    while True:
        entry: dict[str, Any] | None = wait_for_leader(alias, timeout_s=timeout_s, level=1).get(
            "stuck_entry"
        )
        if (entry and "silent" not in entry["members"].values()) or time.monotonic() > deadline:
            break
        time.sleep(POLL_S)
    if entry is None:
        raise CommandRefused(
            "Nothing was changed: this machine is not stuck on any entry. See the others: "
            "manage.py raftctl status."
        )
    if index not in {0, entry["index"]}:
        raise CommandRefused(
            f"Nothing was changed: this machine is stuck on entry {entry['index']}, not on {index}."
        )
    if why := _why_not(entry["members"], lost):
        raise CommandRefused(f"Entry {entry['index']} cannot be rejected: {why}")
    return entry


def _why_not(members: dict[str, str], lost: Sequence[str]) -> str:
    if applied := [name for name, progress in members.items() if progress == "applied"]:
        return (
            f"{' and '.join(applied)} applied it. To have this machine copy the result instead: "
            "manage.py raftctl resync."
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


def reject(
    alias: str, entry: dict[str, Any], lost: Sequence[str], *, timeout_s: float, asked_by: str = ""
) -> None:
    """Have all nodes reject the entry that the operator has seen, and wait for their decision."""
    settings, index = get_settings(), entry["index"]
    try:
        with closing(CopyClients(settings, group_of(alias)).to(settings.node_id, [])) as line:
            line.ask(
                CopyPart(reject=StuckEntry(index=index, lost=lost, restarted=entry["restarted"]))
            )
    except OSError as error:
        raise CommandRefused(
            f"This machine's raftnode did not take the request: {error}."
        ) from error
    deadline = time.monotonic() + DECISION_S
    while time.monotonic() < deadline:
        time.sleep(POLL_S)
        with suppress(Unreachable):  # The raftnode is reopening the database.
            status = get_status(alias, timeout_s=timeout_s)
            if index in status["rejected_entries"]:
                note(alias, "rejection", f"Entry {index:,} was rejected.", asked_by=asked_by)
                return
            if status["applied_index"] >= index:
                raise CommandRefused(f"Entry {index} was applied meanwhile, and is not rejected.")
    raise CommandRefused(
        f"The members have not agreed to reject entry {index}: one may have applied it meanwhile, "
        "or stopped answering. See where they are: manage.py raftctl status."
    )
