"""Compares the members' databases at one log index, and has one take another's copy."""

from __future__ import annotations

import time
from contextlib import closing
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import connections
from django.utils.translation import gettext

from raftdjango.backends.sqlite3.commit import propose_body, raise_verdict
from raftdjango.conf import get_settings, group_of
from raftdjango.entries import RESTORE_LEVEL, Compare
from raftdjango.node.transport.copy_client import Lines
from raftdjango.node.verify.compare import ask_digests, odd_tables
from raftdjango.ops import status as cluster_status
from raftdjango.ops.members import CommandRefused, settled
from raftdjango.ops.parallel import at_once
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from raftdjango.node.verify.compare import Digests

LOOK_S = 0.3


class Verdict(NamedTuple):
    """On one member's database."""

    node: str
    odd: list[str]
    """Tables in which it differs from most."""
    trouble: str
    """Why nothing is known of it."""


def begin_verify(alias: str, *, timeout_s: float) -> int:
    """Have all members compare their databases as of the log index that is returned."""
    settled(alias, timeout_s=timeout_s, level=RESTORE_LEVEL)
    outcome = propose_body(connections[alias].replication, Compare())  # type: ignore[attr-defined]
    raise_verdict(outcome)
    return int(outcome.log_index)


def verify(alias: str, *, timeout_s: float) -> tuple[int, list[Verdict]]:
    """The log index at which all were compared, and what has come of it."""
    index = begin_verify(alias, timeout_s=timeout_s)
    status = cluster_status.ask(alias, timeout_s=timeout_s)
    lines = Lines(get_settings(), group_of(alias))

    def ask(member: dict[str, Any]) -> Digests | str:
        try:
            with closing(lines.to(member["id"], [member["address"]])) as line:
                return ask_digests(line, index, time.sleep)
        except OSError as error:
            return str(error)

    members = status["members"]
    said = at_once(ask, members)
    found = []
    for place, (member, digests) in enumerate(zip(members, said, strict=True)):
        if isinstance(digests, str):
            found.append(Verdict(member["id"], [], digests))
            continue
        others = [each for at, each in enumerate(said) if at != place and not isinstance(each, str)]
        # Of two that differ either may be right: both are named.
        found.append(Verdict(member["id"], odd_tables(digests, others, suspect=True), ""))
    return index, found


def begin_resync(alias: str, *, timeout_s: float) -> None:
    """Have this machine's raftnode take another member's copy."""
    settings = get_settings()
    cluster_status.ask(alias, timeout_s=timeout_s)
    try:
        with closing(Lines(settings, group_of(alias)).to(settings.node_id, [])) as line:
            line.ask(CopyPart(resync=True))
    except OSError as error:
        raise CommandRefused(
            gettext("This machine's raftnode cannot copy another member's database: %(error)s.")
            % {"error": error}
        ) from error


def resync(alias: str, *, timeout_s: float, patience_s: float) -> int:
    """As above; the index that it shows once it serves again."""
    begin_resync(alias, timeout_s=timeout_s)
    deadline = time.monotonic() + patience_s
    reason = ""
    while time.monotonic() < deadline:
        time.sleep(LOOK_S)
        try:
            status = cluster_status.ask(alias, timeout_s=timeout_s)
        except cluster_status.Unreachable:
            continue  # It is being opened anew.
        if status["ready"]:
            if status.get("from_copy", True):
                return int(status["applied_index"])
            # The raftnode was restarted, and has forgotten.
            begin_resync(alias, timeout_s=timeout_s)
        reason = status["not_ready_reason"]
    raise CommandRefused(
        gettext(
            "This machine is still copying the database: %(reason)s. See how it goes on: manage.py raftctl "
            "status."
        )
        % {"reason": reason}
    )
