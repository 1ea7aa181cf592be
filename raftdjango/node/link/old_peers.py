"""Distinguishes members that run release 0.4 from members that run an older, unsupported release.

Members up to release 0.4 do not announce their release when they connect. Such a member is
confirmed once its current process sends a `MemberReport` with the `history` field, which was added
in 0.4. Until then, only reports are exchanged: the member receives no votes, and its entries and
proposals are dropped.

The version in a report is unreliable, because 0.3 reads it from the metadata of the installed
package, which may belong to a later release. Releases 0.1 and 0.2 never send reports, and are
recognized by their response to `CompareClusters`.

This module is needed only while `OLDEST_SUPPORTED` is not later than `LAST_UNANNOUNCED`.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.wire.releases import describe_old_release

if TYPE_CHECKING:
    from raftdjango.node.link.signing import PeerIdentity
    from raftdjango.wire.peer_pb2 import MemberReport

logger = logging.getLogger("raftdjango.node")


class OldPeers:
    """Tracks the members of a group whose release may be too old. Use it only on the event loop."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._unconfirmed: set[str] = set()
        self._confirmed_runs: dict[str, bytes] = {}
        """For each peer, the id of the process whose report confirmed a supported release."""
        self.faults: dict[str, str] = {}
        """The error message for each peer that is known to be too old."""

    def may_be_old(self, name: str) -> bool:
        """Return whether the peer has yet to prove that it runs a supported release."""
        return name in self._unconfirmed

    def on_contact(self, peer: PeerIdentity) -> None:
        """Record whether an admitted peer's current process is known to run a supported release."""
        if peer.release or self._confirmed_runs.get(peer.node_id) == peer.run:
            self._unconfirmed.discard(peer.node_id)
            self.forget_fault(peer.node_id)
        else:
            self._unconfirmed.add(peer.node_id)

    def on_report(self, peer: PeerIdentity, url: str, report: MemberReport) -> None:
        """Confirm or reject a peer based on the fields that are present in its report."""
        if report.HasField("history"):
            self._confirmed_runs[peer.node_id] = peer.run
            self.on_contact(peer)
        else:
            self.reject(peer.node_id, url)

    def reject(self, name: str, url: str) -> None:
        """Record that a peer's release is too old, and log an error the first time."""
        if name not in self.faults:
            self.faults[name] = f"Error connecting to {url}: {describe_old_release('That node')}"
            logger.error("Group %s rejected peer %s. %s", self._group, name, self.faults[name])

    def forget_fault(self, name: str) -> None:
        """Clear the error for a peer that is now known to run a supported release."""
        self.faults.pop(name, None)
