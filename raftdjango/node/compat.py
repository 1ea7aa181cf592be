"""All that a node does only for other releases: it runs beside 0.3, and refuses 0.1 and 0.2.

Release 0.3 gives some facts only as English text. No other module reads our own messages.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.entries.entry_pb2 import Command
from raftdjango.entries.locked_rows import body_field
from raftdjango.node.problems import Kind
from raftdjango.wire.old_releases import OLD_LEVEL_MAX, OLD_PEER

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftdjango.wire.peer_pb2 import AuditTrail, MemberReport
    from raftdjango.wire.worker_pb2 import Request

logger = logging.getLogger("raftdjango.node")

# -- release 0.3 -----------------------------------------------------------------------------------

FIRST_MEMBER = "it is one of the first members, which get the log from the leader"
NO_LEADER = "no leader is known"
DISK_HANGS = "the disk has not answered"
RECOVERED = "its cluster was recovered"
GONE_BACK = "its cluster has gone back to an earlier state"
GONE = "stopped answering."
"""Nodes of 0.3 recognise these six texts, so they must not change while 0.3 may be a peer."""


def says_first_member(refusal: str) -> bool:
    """Return whether a refused request to join says that the machine need not join."""
    return refusal.startswith(FIRST_MEMBER)


def reason_code(report: MemberReport) -> str:
    """Return the kind of problem for which a member is not ready, as far as others act on it."""
    for text, kind in ((NO_LEADER, Kind.NO_LEADER), (DISK_HANGS, Kind.DISK_HANGS)):
        if not report.reason_code and report.reason.startswith(text):
            return kind.name.lower()
    return report.reason_code


def says_forked(differs: str) -> bool:
    """Return whether a replica has noted in `doubt.json` that its cluster's history has changed."""
    return differs in {RECOVERED, GONE_BACK}


def says_gone(outage: AuditTrail.Event) -> bool:
    """Return whether an event of the audit trail is the beginning of an outage, not its end."""
    return outage.text.endswith(GONE)


def true_versions(reported: Mapping[str, str]) -> dict[str, str]:
    """Return reported versions, sorted. Release 0.3 says 0.1.0, or nothing if not installed."""
    release = {"raftdjango": "0.3"} if reported.get("raftdjango") in {"0.1.0", ""} else {}
    return dict(sorted(reported.items())) | release


# -- releases 0.1 and 0.2 --------------------------------------------------------------------------


class OldPeers:
    """Tells which members of one group may run 0.1 or 0.2. Used only on the event loop.

    While the cluster's level is so low that a peer may, only reports pass to and from it until it
    has sent one itself. Later releases answer a report at once, and those two never do.
    """

    def __init__(self, group: str, level: int) -> None:
        self._group = group
        self.level = level
        """The cluster's level."""
        self.reporting: set[str] = set()
        """The names of the peers that have sent a report since they were last gone."""
        self.faults: dict[str, str] = {}
        """For each peer whose last answer has shown that it is old: where, and what to do."""

    def may_be_old(self, name: str) -> bool:
        """Return whether nothing but reports may pass to and from this peer."""
        return self.level <= OLD_LEVEL_MAX and name not in self.reporting

    def on_report(self, name: str) -> None:
        """Note that a peer has sent a report."""
        self.reporting.add(name)
        self.faults.pop(name, None)

    def on_answer(self, name: str, url: str, *, is_old: bool) -> None:
        """Note what a peer's answer to `CompareClusters` has shown."""
        fault = f"at {url}: {OLD_PEER}"
        if is_old and name not in self.faults:
            self.faults[name] = fault
            logger.error("Group %s refuses peer %s (%s): %s.", self._group, name, url, OLD_PEER)
        elif not is_old and self.faults.get(name) == fault:
            del self.faults[name]


def is_of_old_worker(request: Request, command: bytes) -> bool:
    """Return whether a worker that names no release shows by this request that it is not 0.3."""
    match request.WhichOneof("body"):
        case "lock":
            return not request.lock.caller
        case "propose":
            is_write_set = body_field(command) == Command.WRITE_SET_FIELD_NUMBER
            return is_write_set and not request.propose.patient
        case body:
            return body is None  # It asks for a range of keys.
