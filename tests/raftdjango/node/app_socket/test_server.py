"""Tests of the application socket: framing, limits and the rejection of invalid requests."""

from __future__ import annotations

import asyncio
import socket
import stat
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Self
from unittest.mock import Mock

import pytest
import uvloop

from raftdjango.formats.entries import ApplyResultKind, Barrier, entry_pb2
from raftdjango.formats.wire import application_pb2
from raftdjango.node.app_socket import server
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, insert, make_table
from tests.support.waiting import await_until, wait_until

pytestmark = pytest.mark.extended

RequestFailure = application_pb2.ErrorResponse


class Raw:
    """A raw connection that can send arbitrary bytes."""

    def __init__(self, node) -> None:
        self.node = node
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.settimeout(NODE_TIMEOUT_S)
        self.socket.connect(str(node.socket_path))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.socket.close()

    def send(self, request: application_pb2.Request) -> None:
        data = request.SerializeToString()
        self.socket.sendall(len(data).to_bytes(4, "big") + data)

    def hello(self, **changes) -> application_pb2.Response:
        hello = {"version": 1, "group": GROUP, "database": str(self.node.database)}
        hello["release"] = "9.0.0"
        request = application_pb2.Request(sequence=1)
        request.hello.CopyFrom(application_pb2.Hello(**{**hello, **changes}))
        self.send(request)
        return self.receive()

    def receive(self) -> application_pb2.Response:
        size = int.from_bytes(self.read(4), "big")
        return application_pb2.Response.FromString(self.read(size))

    def read(self, size: int) -> bytes:
        data = b""
        while len(data) < size:
            more = self.socket.recv(size - len(data))
            assert more, "closed"
            data += more
        return data

    def is_closed(self) -> bool:
        return self.socket.recv(1) == b""


def error_message(answer: application_pb2.Response, reason: int) -> str:
    assert answer.WhichOneof("body") == "error", answer
    assert answer.error.reason == reason
    return answer.error.message


def assert_input_budget_is_free(node, monkeypatch) -> None:
    """Check that no input budget is reserved. Otherwise the node would not read this frame."""
    monkeypatch.setattr(server, "APP_INPUT_BYTES_MAX", 1)
    with Raw(node) as raw:
        raw.socket.sendall((1_000_000).to_bytes(4, "big") + b"\xff" * 1_000_000)
        assert "not a valid application socket request" in error_message(
            raw.receive(), RequestFailure.MALFORMED
        )


def test_welcome_states_node_cluster_and_transaction_size_limit(node):
    with Raw(node) as raw:
        welcome = raw.hello().welcome
        assert welcome.node_id == "n1"
        assert welcome.cluster_id.hex() == node.status()["cluster_id"]
        assert welcome.transaction_bytes_max == 64 * 1024 * 1024


def test_the_socket_is_for_its_owner_only(node):
    path = node.socket_path
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"group": "other"}, "serves group 'default'"),
        ({"database": "/elsewhere/db.sqlite3"}, "/elsewhere/db.sqlite3, but the raftnode "),
        ({"cluster_id": b"x" * 16}, "belongs to cluster 7878"),
    ],
)
def test_hello_for_another_database_is_rejected(node, changes, words):
    with Raw(node) as raw:
        assert words in error_message(raw.hello(**changes), RequestFailure.WRONG_DATABASE)
        assert raw.is_closed()


def test_hello_accepts_symlink_to_the_database(node):
    link = node.directory / "link.db"
    link.symlink_to(node.database)
    with Raw(node) as raw:
        assert raw.hello(database=str(link)).WhichOneof("body") == "welcome"


def test_other_protocol_version_is_rejected_with_restart_advice(node):
    with Raw(node) as raw:
        assert "Restart both" in error_message(raw.hello(version=2), RequestFailure.MALFORMED)


@pytest.mark.parametrize(
    "data",
    [
        b"\x00\x00\x00\x05GET /",
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff\xff\xff\xff",
        b"\x00\x00\x00\x00",
        b"\x00\x00\x00\x02\x08\x01",
    ],
    ids=["no protobuf", "http", "huge", "empty", "no hello"],
)
def test_malformed_request_is_rejected_and_connection_closed(node, data):
    with Raw(node) as raw:
        raw.socket.sendall(data)
        error_message(raw.receive(), RequestFailure.MALFORMED)
        assert raw.is_closed()
    assert node.client().refresh(timeout_s=NODE_TIMEOUT_S)


@pytest.mark.parametrize("what", ["no command", "no id", "another's id", "no body"])
def test_malformed_proposal_never_enters_the_log(node, what):
    """No node could apply or skip such an entry, so the whole cluster would stall."""
    proposal_id, data = command(Barrier(), client=node.client())
    ids = {"no id": b"", "another's id": b"x" * 24}
    commands = {
        "no command": b"no command at all",
        "no body": entry_pb2.Command(proposal_id=proposal_id).SerializeToString(),
    }
    with Raw(node) as raw:
        raw.hello()
        request = application_pb2.Request(sequence=2, timeout_ms=1000)
        request.propose.proposal_id = ids.get(what, proposal_id)
        request.propose.command = commands.get(what, data)
        raw.send(request)
        error_message(raw.receive(), RequestFailure.MALFORMED)
        assert raw.is_closed()
    assert node.client().refresh(timeout_s=NODE_TIMEOUT_S)
    assert node.status()["ready"]


def _write_set(message: entry_pb2.Command) -> entry_pb2.WriteSet:
    message.ClearField("barrier")
    message.write_set.tables.add(name="thing", columns=["id", "name"], key=[0])
    return message.write_set


def _expires_never(message: entry_pb2.Command) -> None:
    message.expires_at_ms = 2**64 - 1


def _leases_nothing(message: entry_pb2.Command) -> None:
    message.key_lease.table = "thing"


def _names_no_table(message: entry_pb2.Command) -> None:
    _write_set(message).operations.add(table=9)


def _has_a_broken_row(message: entry_pb2.Command) -> None:
    _write_set(message).operations.add(new=b"\xc1")


def _is_of_a_newer_version(message: entry_pb2.Command) -> None:
    message.MergeFromString(b"\xfa\x07\x01x")


def _is_large_and_broken(message: entry_pb2.Command) -> None:
    _write_set(message).operations.add(new=b"\xc1" * 2_000_000)


@pytest.mark.parametrize(
    "spoil",
    [
        _expires_never,
        _leases_nothing,
        _names_no_table,
        _has_a_broken_row,
        _is_of_a_newer_version,
        _is_large_and_broken,
    ],
)
def test_commands_that_no_node_could_decode_never_get_into_the_log(node, spoil):
    proposal_id, data = command(Barrier(), client=node.client())
    message = entry_pb2.Command.FromString(data)
    spoil(message)
    with Raw(node) as raw:
        raw.hello()
        request = application_pb2.Request(sequence=2, timeout_ms=1000)
        request.propose.proposal_id = proposal_id
        request.propose.command = message.SerializeToString()
        raw.send(request)
        error_message(raw.receive(), RequestFailure.MALFORMED)
        assert raw.is_closed()
    assert node.client().refresh(timeout_s=NODE_TIMEOUT_S)
    assert node.status()["ready"]


def test_requests_are_parsed_across_packet_boundaries(node):
    with Raw(node) as raw:
        raw.hello()
        data = b""
        for sequence in (2, 3, 4):
            request = application_pb2.Request(sequence=sequence, timeout_ms=30_000)
            request.refresh.SetInParent()
            body = request.SerializeToString()
            data += len(body).to_bytes(4, "big") + body
        raw.socket.sendall(data[:3])
        raw.socket.sendall(data[3:11])
        raw.socket.sendall(data[11:])
        assert {raw.receive().sequence for _ in range(3)} == {2, 3, 4}


def test_a_large_command_goes_through(node):
    client = node.client()
    version = make_table(client)
    text = "x" * 3_000_000
    outcome = client.propose(
        *command(insert(version, 1, text), client=client), timeout_s=NODE_TIMEOUT_S
    )
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED
    assert node.rows() == [(1, text)]


def test_large_frames_are_all_served_when_they_exceed_the_input_budget(node, monkeypatch):
    monkeypatch.setattr(server, "APP_INPUT_BYTES_MAX", 1_000_000)
    client = node.client()
    version = make_table(client)

    def write(key: int) -> None:
        own = node.client()
        proposal = command(insert(version, key, "x" * 600_000), client=own)
        own.propose(*proposal, timeout_s=NODE_TIMEOUT_S)

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(write, range(1, 7)))
    assert len(node.rows()) == 6
    assert_input_budget_is_free(node, monkeypatch)


def test_aborted_large_frame_releases_its_input_budget(node, monkeypatch):
    monkeypatch.setattr(server, "APP_INPUT_BYTES_MAX", 10_000_000)
    client = node.client()
    proposal = command(insert(make_table(client), 1, "x" * 300_000), client=client)
    with ThreadPoolExecutor(1) as thread:
        with Raw(node) as raw:
            raw.hello()
            # This exceeds the socket's buffers, so it returns only after the node has started
            # reading.
            raw.socket.sendall((10_000_000).to_bytes(4, "big") + b"x" * 9_000_000)
            waiting = thread.submit(client.propose, *proposal, timeout_s=NODE_TIMEOUT_S)
            for _ in range(20):
                node.client().refresh(timeout_s=NODE_TIMEOUT_S, by_entry=True)
            assert node.rows() == []
        assert waiting.result().apply_result.kind is ApplyResultKind.APPLIED
    assert_input_budget_is_free(node, monkeypatch)


def test_connection_over_the_limit_is_rejected_as_busy(node, monkeypatch):
    with Raw(node) as first:
        first.hello()
        monkeypatch.setattr(server, "APP_CONNECTIONS_MAX", 1)
        with Raw(node) as second:
            error_message(second.receive(), RequestFailure.BUSY)


def test_proposal_is_committed_after_its_client_disconnects(node):
    client = node.client()
    version = make_table(client)
    proposal_id, data = command(insert(version, 1, "orphan"), client=client)
    with Raw(node) as raw:
        raw.hello()
        request = application_pb2.Request(sequence=2, timeout_ms=10_000)
        request.propose.proposal_id = proposal_id
        request.propose.command = data
        raw.send(request)
    wait_until(lambda: node.rows() == [(1, "orphan")], "the row")


def _status_request(sequence: int) -> bytes:
    request = application_pb2.Request(sequence=sequence)
    request.get_status.SetInParent()
    data = request.SerializeToString()
    return len(data).to_bytes(4, "big") + data


def test_node_stops_reading_from_client_that_reads_no_responses(node, monkeypatch):
    """Otherwise the responses would pile up in the node's memory."""
    answered_bytes = Counter()
    send = server.Connection.respond

    def count_and_send(connection, answer) -> None:
        answered_bytes[connection] += answer.ByteSize()
        send(connection, answer)

    monkeypatch.setattr(server.Connection, "respond", count_and_send)
    with Raw(node) as raw:
        raw.hello()
        raw.socket.setblocking(False)
        sent = 0
        unsent = b""
        was_full = False
        while sent < 100_000:
            unsent = unsent or _status_request(sent + 2)
            try:
                unsent = unsent[raw.socket.send(unsent) :]
            except BlockingIOError:
                if was_full:
                    break
                # This round trip lets the node read from every connection that it has not paused.
                node.status()
                was_full = True
            else:
                sent = sent + (not unsent)
                was_full = False
        assert max(answered_bytes.values()) < 1_000_000
        raw.socket.settimeout(NODE_TIMEOUT_S)
        for sequence in range(2, sent + 2):
            assert raw.receive().sequence == sequence
        raw.socket.sendall(unsent or _status_request(sent + 2))
        assert raw.receive().sequence == sent + 2


@pytest.mark.filterwarnings("ignore")
def test_connection_is_closed_if_large_frame_cannot_be_parsed(node, monkeypatch):
    with monkeypatch.context() as patch, Raw(node) as raw:
        patch.setattr(server, "parse_large_frame", Mock(side_effect=MemoryError))
        raw.hello()
        raw.socket.sendall((300_000).to_bytes(4, "big") + b"x" * 300_000)
        assert raw.is_closed()
    assert_input_budget_is_free(node, monkeypatch)


def test_request_after_a_large_frame_is_answered(node):
    proposal_id, data = command(
        insert(make_table(node.client()), 1, "x" * 100_000), client=node.client()
    )
    with Raw(node) as raw:
        raw.hello()
        request = application_pb2.Request(sequence=2, timeout_ms=10_000)
        request.propose.proposal_id = proposal_id
        request.propose.command = data
        large = request.SerializeToString()
        both = len(large).to_bytes(4, "big") + large + _status_request(3)
        raw.socket.sendall(both[:-3])
        raw.socket.sendall(both[-3:])
        answers = {raw.receive().sequence: None for _ in range(2)}
        assert set(answers) == {2, 3}


@pytest.mark.parametrize("turns", range(1, 6))
def test_connection_opened_during_shutdown_is_closed(tmp_path_factory, turns):
    """Otherwise the client would keep talking to a closed group after the group has reopened."""
    path = tmp_path_factory.mktemp("c") / "s"

    async def connections_left():
        app_socket = server.AppSocketServer(path, command_bytes_max=100, session=Mock())
        app_socket.start()
        with socket.socket(socket.AF_UNIX) as worker:
            worker.connect(str(path))
            stopped = asyncio.Event()

            def stop_after(left):
                if left:
                    asyncio.get_running_loop().call_soon(stop_after, left - 1)
                else:
                    app_socket.stop()
                    stopped.set()

            stop_after(turns)
            await stopped.wait()
            for _ in range(20):
                await asyncio.sleep(0.001)
            return len(app_socket)

    assert uvloop.run(connections_left()) == 0


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_burst_of_rejected_connections_uses_few_descriptors(tmp_path_factory, monkeypatch, run):
    path = tmp_path_factory.mktemp("c") / "s"
    descriptors = []
    monkeypatch.setattr(server, "is_descriptor_reserved", lambda each: not descriptors.append(each))

    async def burst():
        app_socket = server.AppSocketServer(path, command_bytes_max=100, session=Mock())
        app_socket.start()
        with ExitStack() as workers:
            for _ in range(100):
                workers.enter_context(socket.socket(socket.AF_UNIX)).connect(str(path))
            await await_until(lambda: len(descriptors) == 100, "the rejections")
            app_socket.stop()
            await asyncio.sleep(0.01)

    run(burst())
    assert len(set(descriptors)) < 10
