"""The real state of a member's group, for testing one component in isolation."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from raftcore import RaftCore
from raftcore.storage.memory import MemoryLog
from raftdjango.conf import Settings
from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.formats.system_tables.schema import AppliedState
from raftdjango.formats.wire.peer_pb2 import History
from raftdjango.node.context import Process
from raftdjango.node.link.roster import Roster
from raftdjango.node.link.transport import Transport
from raftdjango.node.raft.state import GroupState
from tests.support.node.nodes import GROUP


def member_state(
    name="n1", members=("n1", "n2"), *, directory=Path("/nowhere"), log=None, **settings
):
    """Return the state of a member that has just been opened. Its core and transport are mocks."""
    usual = {"nodes": {member: f"http://{member}" for member in members}, "data_dir": directory}
    process = Process(Settings(node_id=name, **usual | settings))
    roster = Roster(GROUP, name, process.settings.nodes, b"1")
    roster.set_members(MemberRow(member, f"http://{member}", b"1") for member in members)
    opened = SimpleNamespace(
        identity=SimpleNamespace(group=GROUP),
        node_id=name,
        database=directory / "db",
        core=mock.MagicMock(RaftCore, commit_index=0),
        roster=roster,
        applier=SimpleNamespace(state=AppliedState()),
        store=MemoryLog() if log is None else log,
        history=History(),
        rejections=SimpleNamespace(rejected={}),
    )
    state = GroupState(process, opened)
    state.transport = mock.Mock(Transport)
    return state


def answer_calls(state, answer) -> None:
    """Answer this member's calls to other nodes with the coroutine `answer(name, call)`."""

    def at(name, urls, timeout_s):
        node = mock.MagicMock()
        node.__enter__.return_value = node
        node.call = lambda call: answer(name, call)
        return node

    state.transport.caller.return_value.at = at
