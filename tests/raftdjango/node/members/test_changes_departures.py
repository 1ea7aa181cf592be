from unittest import mock

from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.node.members.changes import SILENT_ROUNDS, Departures


def test_a_late_reply_does_not_end_a_drain():
    departures = Departures(mock.Mock(node_id="n1", now=lambda: 0))
    assert not departures.drain("n2")
    departures.on_message("n2", LockMessage(kind=LockMessage.DRAINING))
    assert not departures.drain("n2")
    assert not departures.drain("n2")
    assert any(departures.drain("n2") for _ in range(SILENT_ROUNDS))
