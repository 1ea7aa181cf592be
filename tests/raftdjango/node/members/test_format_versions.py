"""The leader raises the format version once all members have recently reported support."""

from __future__ import annotations

from unittest import mock

from raftcore import Role, Status
from raftcore.status import MemberStatus
from raftdjango.formats.entries import FORMAT_VERSION
from raftdjango.formats.wire.peer_pb2 import MemberInfo
from raftdjango.node.members.info_exchange import (
    FORMAT_VERSION_TTL_S,
    INFO_INTERVAL_S,
    InfoExchange,
)
from tests.support.node.states import member_state
from tests.support.simulated_nodes.clockwork import sleep

NAMES = "n1", "n2", "n3"


class Leader:
    """A leader with the peers n2 and n3, whose proposals are never applied."""

    def __init__(self) -> None:
        self.state = state = member_state("n1", NAMES)
        state.role = Role.LEADER
        state.format_version = 1
        members = [*state.roster.rows.values()]
        state.roster.set_cluster(b"cluster", state.settings.nodes)
        state.roster.set_members(members)
        state.core.status.return_value = Status(
            node_id="n1",
            role=Role.LEADER,
            term=1,
            leader="n1",
            commit_index=0,
            applied_index=0,
            last_index=0,
            members=tuple(
                MemberStatus(name, voter=True, match_index=0, last_contact_ms=0) for name in NAMES
            ),
            transferring=False,
        )
        self._raft = mock.Mock(**{"compaction.update_unneeded_index.return_value": 0})
        self._raft.locks.fairness.timer_delay_s = 0.0
        self._raft.locks.manager.describe_long_row_lock.return_value = ""
        state.tasks.start(InfoExchange(state, self._raft).run())
        sleep(0)

    def hear(self, peer: str, format_version: int) -> None:
        self.state.peers.record(peer, MemberInfo(format_version=format_version))

    def lead(self) -> list[int]:
        """Return the format versions that the leader proposes in its next round."""
        proposed: list[int] = []
        self._raft.proposals.submit_internal = lambda body: proposed.append(body.format_version)
        sleep(INFO_INTERVAL_S)
        return proposed


def test_format_version_is_raised_only_when_all_members_support_it(loop) -> None:
    leader = Leader()
    assert leader.lead() == []
    leader.hear("n2", FORMAT_VERSION)
    assert leader.lead() == [], "n3 has reported nothing"
    leader.hear("n3", 1)
    assert leader.lead() == [], "n3 knows no higher format version"
    leader.hear("n2", FORMAT_VERSION + 5)
    leader.hear("n3", FORMAT_VERSION + 5)
    assert leader.lead() == [FORMAT_VERSION], "no more than this node supports itself"
    leader.state.format_version = FORMAT_VERSION
    assert leader.lead() == []


def test_an_old_report_does_not_count(loop) -> None:
    leader = Leader()
    leader.hear("n2", FORMAT_VERSION)
    sleep(FORMAT_VERSION_TTL_S)
    leader.hear("n3", FORMAT_VERSION)
    assert leader.lead() == []
    leader.hear("n2", FORMAT_VERSION)
    assert leader.lead() == [FORMAT_VERSION]
