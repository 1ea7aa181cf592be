"""Makes a member reject unencrypted peers once every member is able to encrypt."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.peer_trust import stays_plain
from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.entries import MemberRole
from raftdjango.formats.wire.releases import encrypts
from raftdjango.node.context import Component
from raftdjango.node.link.calls import AdmitPlainPeers, Declined
from raftdjango.node.members.versions import PACKAGE

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")


class PlainPeersGuard(Component):
    """Maintains the record that all groups of a node share (`formats/data_dir/plain_peers.py`)."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._is_local = stays_plain(state.settings)

    def handlers(self) -> Handlers:
        return {AdmitPlainPeers: self._readmit}

    def check(self) -> None:
        """Start rejecting unencrypted peers if the upgrade is complete."""
        if self._is_local or not self._do_all_members_encrypt():
            return
        with suppress(OSError):  # The next check tries again, for example after a full disk.
            if plain_peers.reject_if_due(self._state.settings.data_dir):
                logger.info("All members encrypt, so this node now rejects unencrypted peers.")

    def _do_all_members_encrypt(self) -> bool:
        state = self._state
        rows = state.roster.rows.values()
        members = {row.node_id for row in rows if row.role is not MemberRole.EXPECTED}
        return bool(members) and all(map(self._encrypts, members - {state.node_id}))

    def _encrypts(self, member: str) -> bool:
        # A member that has not reported may return with the previous release.
        peer = self._state.peers.get(member)
        return bool(peer and peer.versions and encrypts(peer.versions.get(PACKAGE, "")))

    async def _readmit(self, call: AdmitPlainPeers, caller: object) -> None:
        try:
            plain_peers.readmit(self._state.settings.data_dir)
        except OSError as error:
            raise Declined(f"The node could not record the change: {error}.") from error
