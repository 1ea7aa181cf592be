"""Tests of a raftnode's responses to an application process."""

from types import SimpleNamespace

from raftdjango import __version__
from raftdjango.formats.wire.application_pb2 import Hello, Request
from raftdjango.node.app_socket.frames import ParsedRequest
from raftdjango.node.app_socket.sessions import ClosedSession


def test_a_raftnode_states_its_release_while_its_database_is_closed():
    answers = []
    connection = SimpleNamespace(respond=answers.append)
    context = SimpleNamespace(
        format_version=9, settings=SimpleNamespace(transaction_bytes_max=1024)
    )
    session = ClosedSession(connection, context, member=None, is_disk_full=False)

    session.handle_request(ParsedRequest(Request(hello=Hello(release=__version__)), b"", None))

    assert [answer.welcome.release for answer in answers] == [__version__]
