"""`raftctl resync`: replaces a member's database by a copy of another member's.

With `AUTO_RESYNC` the raftnode does that by itself: see `node/database/comparing.py`.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.conf import get_settings, group_of
from raftdjango.fileio.progress import no_progress
from raftdjango.node.link.calls import Resync
from raftdjango.node.link.remote import Caller
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import note
from raftdjango.ops.health.overview import get_overview, status_of_member
from raftdjango.ops.health.status import Unreachable, get_status

if TYPE_CHECKING:
    from raftdjango.fileio.progress import Progress

POLL_S = 0.3


def begin_resync(alias: str, node: str = "", *, timeout_s: float, asked_by: str = "") -> None:
    """Ask a member's raftnode to copy another member's database, without waiting for it."""
    node = node or get_settings().node_id
    _request(alias, node, _address(alias, node, timeout_s))
    note(alias, "request", f"Asked to resync {node}.", node=node, asked_by=asked_by)


def resync(
    alias: str,
    node: str,
    *,
    timeout_s: float,
    copy_timeout_s: float,
    progress: Progress = no_progress,
) -> int:
    """Start a resync, wait until the member serves the copy, and return its applied index.

    The time in which a copy is being made, sent or installed does not count for `copy_timeout_s`.
    """
    begin_resync(alias, node, timeout_s=timeout_s)
    address = _address(alias, node, timeout_s)
    reason, deadline = "it gives no status", time.monotonic() + copy_timeout_s
    while time.monotonic() < deadline:
        time.sleep(POLL_S)  # At first the member may still serve an earlier copy.
        try:
            if address:
                status = status_of_member(alias, node, address, timeout_s=timeout_s)
            else:
                status = get_status(alias, timeout_s=timeout_s)
        except (Unreachable, OSError):
            continue  # The raftnode is being restarted.
        if status["ready"]:
            if status.get("from_copy", True):
                return status["applied_index"]
            _request(alias, node, address)  # The raftnode was restarted and has forgotten it.
        reason, copied = status["not_ready_reason"], status.get("copied_bytes")
        if copied:
            deadline = time.monotonic() + copy_timeout_s
        progress(*copied or (0, 0))
    raise OperationAborted(
        gettext(
            "Node %(node)s is still copying the database: %(reason)s. See how it goes on: "
            "manage.py raftctl status."
        )
        % {"node": node, "reason": reason.rstrip(".")}
    )


def _address(alias: str, node: str, timeout_s: float) -> str:
    """Return the address of another member, or "" for this machine."""
    if node == get_settings().node_id:
        get_status(alias, timeout_s=timeout_s, may_start=True)
        return ""
    addresses = {row["id"]: row["address"] for row in get_overview(alias).status["members"]}
    if node not in addresses:
        raise OperationAborted(
            gettext("Node %(name)s is no member; members are: %(names)s.")
            % {"name": node, "names": ", ".join(sorted(addresses))}
        )
    return addresses[node]


def _request(alias: str, node: str, address: str) -> None:
    try:
        with Caller.of_machine(get_settings(), group_of(alias)).member(node, address) as member:
            member.call_blocking(Resync())
    except OSError as error:
        raise OperationAborted(
            gettext("Node %(node)s cannot copy another member's database: %(error)s.")
            % {"node": node, "error": error}
        ) from error
