"""Tells members that run 0.4 from older ones, since neither states its release when it connects.

Only reports pass to and from such a member until its current process has sent a `MemberReport` with
`history`, which 0.4 added. Until then it gets no vote, and its entries and proposals are dropped.
The version in a report is not evidence: 0.3 reads it from the installed package's metadata, which
may belong to a later release. Releases 0.1 and 0.2 never report, and show their age by how they
answer `CompareClusters`.

This module is needed only while `OLDEST_SUPPORTED` is not later than `LAST_UNANNOUNCED`.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.wire.releases import too_old

if TYPE_CHECKING:
    from raftdjango.node.link.signing import PeerIdentity
    from raftdjango.wire.peer_pb2 import MemberReport

logger = logging.getLogger("raftdjango.node")


class OldPeers:
    """The members of one group that may be too old. It is used on the event loop only."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._unconfirmed: set[str] = set()
        self._confirmed_runs: dict[str, bytes] = {}
        """For each peer, the process that has sent a report of 0.4."""
        self.faults: dict[str, str] = {}
        """The error message for each peer that is known to be too old."""

    def may_be_old(self, name: str) -> bool:
        """Return whether nothing but reports may pass to and from this peer."""
        return name in self._unconfirmed

    def on_contact(self, peer: PeerIdentity) -> None:
        """Record which process now speaks for an admitted peer."""
        if peer.release or self._confirmed_runs.get(peer.node_id) == peer.run:
            self._unconfirmed.discard(peer.node_id)
            self.forget_fault(peer.node_id)
        else:
            self._unconfirmed.add(peer.node_id)

    def on_report(self, peer: PeerIdentity, url: str, report: MemberReport) -> None:
        """Confirm or reject a peer by the fields of its report."""
        if report.HasField("history"):
            self._confirmed_runs[peer.node_id] = peer.run
            self.on_contact(peer)
        else:
            self.reject(peer.node_id, url)

    def reject(self, name: str, url: str) -> None:
        """Record that a peer is too old. Log it unless it is already recorded."""
        if name not in self.faults:
            self.faults[name] = f"at {url}: {too_old('That node')}"
            logger.error("Group %s rejects peer %s %s.", self._group, name, self.faults[name])

    def forget_fault(self, name: str) -> None:
        """Stop reporting a peer as too old, because it has shown a supported release."""
        self.faults.pop(name, None)
