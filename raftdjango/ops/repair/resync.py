"""`raftctl resync`: replace a member's database with a snapshot from another member.

If `AUTO_RESYNC` is enabled, a diverged member resyncs itself. See `node/database/comparing.py`.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.conf import get_settings, group_of
from raftdjango.formats.wire.status import Health
from raftdjango.node.link.calls import Resync
from raftdjango.node.link.remote import Caller
from raftdjango.node.problems import join_sentences, sentence, with_reason
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.health.overview import get_member_status, get_overview
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.progress import no_progress
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import Status
    from raftdjango.utils.files.progress import ProgressCallback

POLL_INTERVAL_S = 0.3
REPORT_DELAY_S = 1.5


def begin_resync(alias: str, node: str = "", *, timeout_s: float, asked_by: str = "") -> None:
    """Start a resync without waiting for it to finish. `node` defaults to this machine."""
    node = node or get_settings().node_id
    _request_resync(alias, node, _member_address(alias, node, timeout_s))
    text = f"A resync of {node} was requested."
    record_event(alias, "request", text, node=node, asked_by=asked_by)


def resync(
    alias: str,
    node: str,
    *,
    timeout_s: float,
    copy_timeout_s: float,
    progress: ProgressCallback = no_progress,
) -> int:
    """Resync a member, wait until it is ready again, and return its applied index.

    Time spent creating, transferring or installing the snapshot does not count toward
    `copy_timeout_s`.
    """
    begin_resync(alias, node, timeout_s=timeout_s)
    address = _member_address(alias, node, timeout_s)
    reason = gettext("The node has not reported its status.")
    deadline = time.monotonic() + copy_timeout_s
    while time.monotonic() < deadline:
        # Sleep first, because the member may briefly still report an earlier resync as complete.
        time.sleep(POLL_INTERVAL_S)
        status = _member_status(alias, node, address, timeout_s)
        if status is None:
            continue
        if status["ready"]:
            if status["from_copy"]:
                return status["applied_index"]
            # The raftnode has restarted and lost the request, so send it again.
            _request_resync(alias, node, address)
        reason = status["not_ready_reason"]
        copied_bytes = status.get("copied_bytes")
        if copied_bytes:
            deadline = time.monotonic() + copy_timeout_s
        done_bytes, total_bytes = copied_bytes or (0, 0)
        progress(done_bytes, total_bytes)
    statement = gettext("Node %(node)s has not finished resyncing.") % {"node": node}
    advice = gettext("To follow its progress, %(step)s.") % {"step": instruction("status")}
    raise OperationAborted(join_sentences(with_reason(statement, reason), advice))


def await_resync(alias: str, node: str, *, timeout_s: float, until: float) -> bool:
    """Return whether a resync that has begun is complete by the monotonic time `until`."""
    address = _member_address(alias, node, timeout_s)
    while time.monotonic() < until:
        status = _member_status(alias, node, address, timeout_s)
        if status is not None and status["ready"] and status["from_copy"]:
            # The other members need a moment to notice that the node is back.
            for _ in polling(min(REPORT_DELAY_S, until - time.monotonic())):
                if get_overview(alias).status["health"]["state"] == Health.HEALTHY:
                    break
            return True
        time.sleep(POLL_INTERVAL_S)
    return False


def _member_status(alias: str, node: str, address: str, timeout_s: float) -> Status | None:
    try:
        if address:
            return get_member_status(alias, node, address, timeout_s=timeout_s)
        return get_status(alias, timeout_s=timeout_s)
    except (Unreachable, OSError):
        return None  # The raftnode may be restarting.


def _member_address(alias: str, node: str, timeout_s: float) -> str:
    """Return the address of a member, or "" if the member is this machine."""
    if node == get_settings().node_id:
        # Check that the local raftnode is running, and start it on demand if necessary.
        get_status(alias, timeout_s=timeout_s, may_start=True)
        return ""
    addresses = {row["id"]: row["address"] for row in get_overview(alias).status["members"]}
    if node not in addresses:
        raise OperationAborted(
            gettext("Node %(name)s is not a member. The members are: %(names)s.")
            % {"name": node, "names": ", ".join(sorted(addresses))}
        )
    return addresses[node]


def _request_resync(alias: str, node: str, address: str) -> None:
    try:
        with Caller.of_machine(get_settings(), group_of(alias)).member(node, address) as member:
            member.call_blocking(Resync())
    except OSError as error:
        raise OperationAborted(
            gettext("Node %(node)s cannot be resynced: %(error)s")
            % {"node": node, "error": sentence(error)}
        ) from error
