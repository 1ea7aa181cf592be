"""A replica responds only once it has applied the entry, and never holds an unusable lock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import wraps
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftdjango.conf import Settings
from raftdjango.formats.wire.application_pb2 import ErrorResponse, LockState, Request, Response
from raftdjango.formats.wire.replica_pb2 import Frame, Relayed
from raftdjango.node.app_socket.frames import parse_frame
from raftdjango.node.app_socket.server import Responder
from raftdjango.node.context import Process
from raftdjango.node.replica import relay as relay_module
from raftdjango.node.replica.relay import Relay
from raftdjango.node.replica.state import ReplicaState
from raftdjango.node.write_lock.node import LAG_MAX
from tests.support.waiting import await_until

LOCK = {"proposal_id": b"token", "stall_timeout_ms": 600_000}


class Replica(Responder):
    """A relay with one session. The test acts as the application, the source and the applier."""

    def __init__(self) -> None:
        process = Process(Settings(node_id="r1", data_dir=Path("raft")))
        self.state = ReplicaState(process, "default", Path("db"))
        self.holder = ""
        self.state.link = self
        self.state.local = SimpleNamespace(sqlite_lock_holder=lambda: self.holder, is_locked=False)
        self.relay = Relay(self.state, dict)
        self.session = self.relay.open_session(self, has_valid_hello=True)
        self.passed_on: list[Request] = []
        self.answers: list[Response] = []
        self.is_closed = False

    def send(self, frame: Frame, *, in_order: bool) -> None:
        self.passed_on.append(Request.FromString(frame.relayed.message))

    def respond(self, answer: Response) -> None:
        self.answers.append(answer)

    def close(self) -> None:
        self.is_closed = True
        self.session.on_closed()

    def ask(self, timeout_ms: int = 600_000, **body: object) -> None:
        request = Request(sequence=1, timeout_ms=timeout_ms, **body)
        self.session.handle_request(parse_frame(request.SerializeToString()))

    def hear(self, **body: object) -> None:
        message = Response(sequence=1, **body).SerializeToString()
        self.relay.on_relayed(Relayed(session=1, message=message))

    def apply(self, index: int) -> None:
        self.state.applied_index = index
        self.relay.on_applied()

    async def next_response(self) -> Response:
        await await_until(lambda: self.answers, "an answer")
        return self.answers.pop(0)


def on_loop(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    return wraps(test)(lambda **arguments: asyncio.run(test(**arguments)))


@pytest.fixture
def replica(monkeypatch: pytest.MonkeyPatch) -> Replica:
    monkeypatch.setattr(relay_module, "GRANT_TIMEOUT_S", 0.001)
    monkeypatch.setattr(relay_module, "PROGRESS_NOTICE_INTERVAL_S", 0.001)
    return Replica()


@pytest.mark.parametrize(
    ("asked", "answered"),
    [
        ({"propose": {"proposal_id": b"id"}}, {"outcome": {"log_index": 7}}),
        ({"propose": {"proposal_id": b"id"}}, {"outcome": {"log_index": 5, "winner_index": 7}}),
        ({"refresh": {}}, {"refreshed": {"applied_index": 7}}),
        ({"lock": LOCK}, {"lock_state": {"granted": True, "index": 7}}),
        ({"lock": {**LOCK, "rows": b"rows"}}, {"lock_state": {"granted": True, "index": 7}}),
    ],
)
@on_loop
async def test_an_answer_waits_for_its_entry(replica: Replica, asked: dict, answered: dict) -> None:
    replica.ask(**asked)
    replica.hear(**answered)
    replica.apply(6)
    assert not replica.answers
    replica.apply(7)
    assert [answer.WhichOneof("body") for answer in replica.answers] == [*answered]


@on_loop
async def test_unusable_lock_grant_is_released(replica: Replica) -> None:
    replica.ask(lock=LOCK)
    replica.hear(lock_state={"granted": True, "index": 7})
    assert (await replica.next_response()).lock_state.waiting
    assert replica.passed_on[-1].unlock.keep_rows

    replica.passed_on.clear()
    replica.ask(lock=LOCK)
    assert (await replica.next_response()).lock_state.waiting
    assert not replica.passed_on
    replica.apply(7)
    replica.ask(lock=LOCK)
    assert [request.WhichOneof("body") for request in replica.passed_on] == ["lock"]


@on_loop
async def test_a_replica_that_lags_does_not_ask_for_the_write_lock(replica: Replica) -> None:
    replica.state.source_info.commit_index = LAG_MAX + 1
    replica.ask(lock=LOCK)
    assert (await replica.next_response()).lock_state.waiting
    assert not replica.passed_on


@on_loop
async def test_a_committed_write_is_never_reported_as_not_written(replica: Replica) -> None:
    replica.ask(timeout_ms=1, propose={"proposal_id": b"id", "wait_while_applying": True})
    replica.hear(outcome={"log_index": 7})
    for _ in range(3):
        assert (await replica.next_response()).HasField("applying")
    replica.holder = "process 12 (sqlite3)"
    await await_until(lambda: replica.answers and replica.answers[-1].error.reason, "a rejection")
    assert replica.answers[-1].error.reason == ErrorResponse.UNCERTAIN
    assert "process 12" in replica.answers[-1].error.message


@on_loop
async def test_source_loss_disconnects_only_clients_with_pending_requests(replica: Replica) -> None:
    replica.relay.on_source_lost()
    assert not replica.is_closed
    replica.ask(propose={"proposal_id": b"id"})
    replica.state.link = None
    replica.relay.on_source_lost()
    assert replica.is_closed
    assert not replica.answers


@on_loop
async def test_without_a_source_writes_wait_until_it_is_an_outage(replica: Replica) -> None:
    replica.state.link = None
    replica.state.outage_threshold_s = float("inf")
    replica.ask(propose={"proposal_id": b"id"})
    replica.state.outage_threshold_s = 0
    replica.ask(propose={"proposal_id": b"id"})
    replica.ask(keep_lock={"proposal_id": b"token"})
    busy, unavailable, lost = replica.answers
    assert (busy.error.reason, unavailable.error.reason) == (
        ErrorResponse.BUSY,
        ErrorResponse.UNAVAILABLE,
    )
    assert lost.HasField("lock_state")
    assert not lost.lock_state.granted


@on_loop
async def test_stopping_replica_relays_only_the_lock_holders_write(replica: Replica) -> None:
    replica.ask(lock=LOCK)
    replica.hear(lock_state={"granted": True})
    assert replica.answers.pop().lock_state.granted
    replica.passed_on.clear()
    replica.state.stopping = True

    replica.ask(propose={"proposal_id": b"other"})
    assert replica.answers.pop().error.reason == ErrorResponse.STOPPING
    replica.ask(propose={"proposal_id": b"token"})
    replica.hear(outcome={})
    assert replica.answers.pop().HasField("outcome")
    replica.ask(refresh={})
    assert replica.answers.pop().error.reason == ErrorResponse.STOPPING
    assert [request.propose.proposal_id for request in replica.passed_on] == [b"token"]


@on_loop
async def test_row_lock_is_denied_if_the_replica_does_not_catch_up(replica: Replica) -> None:
    """Otherwise, the transaction would read outdated values of the rows that it has locked."""
    replica.ask(timeout_ms=1, lock={**LOCK, "rows": b"rows"})
    replica.hear(lock_state={"granted": True, "index": 7})
    response = await replica.next_response()
    assert response.lock_state == LockState(reason=relay_module.NOT_CAUGHT_UP)
    replica.apply(7)
    assert not replica.answers
