"""`raftctl resync`: replaces this machine's database by a copy of another member's.

With `AUTO_RESYNC` the raftnode does that by itself: see `node/verify/compare.py`.
"""

from __future__ import annotations

import time
from contextlib import closing

from django.utils.translation import gettext

from raftdjango.conf import get_settings, group_of
from raftdjango.node.transport.copy_client import CopyClients
from raftdjango.ops.errors import CommandRefused
from raftdjango.ops.status import Unreachable, get_status
from raftdjango.wire.peer_pb2 import CopyPart

POLL_S = 0.3


def begin_resync(alias: str, *, timeout_s: float) -> None:
    """Ask this machine's raftnode to copy another member's database, without waiting for it."""
    settings = get_settings()
    get_status(alias, timeout_s=timeout_s, may_start=True)
    try:
        with closing(CopyClients(settings, group_of(alias)).to(settings.node_id, [])) as line:
            line.ask(CopyPart(resync=True))
    except OSError as error:
        raise CommandRefused(
            gettext("This machine's raftnode cannot copy another member's database: %(error)s.")
            % {"error": error}
        ) from error


def resync(alias: str, *, timeout_s: float, copy_timeout_s: float) -> int:
    """Start a resync, wait until the raftnode serves the copy, and return its applied index."""
    begin_resync(alias, timeout_s=timeout_s)
    deadline = time.monotonic() + copy_timeout_s
    reason = ""
    while time.monotonic() < deadline:
        time.sleep(POLL_S)
        try:
            status = get_status(alias, timeout_s=timeout_s)
        except Unreachable:
            continue  # The raftnode is reopening the database.
        if status["ready"]:
            if status.get("from_copy", True):
                return int(status["applied_index"])
            # The raftnode was restarted and has forgotten the request.
            begin_resync(alias, timeout_s=timeout_s)
        reason = status["not_ready_reason"]
    raise CommandRefused(
        gettext(
            "This machine is still copying the database: %(reason)s. See how it goes on: "
            "manage.py raftctl status."
        )
        % {"reason": reason}
    )
