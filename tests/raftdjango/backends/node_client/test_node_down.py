"""A client waits for a raftnode that is restarting, but fails early if none was started."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from raftdjango.backends.node_client import node_down
from raftdjango.backends.node_client import socket as client_socket
from raftdjango.backends.node_client.node_down import ABSENCE_TIMEOUT_S, RESTART_TIMEOUT_S
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.node_client.stream import ConnectionLost
from raftdjango.conf import Settings
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.formats.entries import Command, WriteSet, encode_command
from raftdjango.formats.wire import application_pb2
from raftdjango.formats.wire.application_pb2 import LockRequest
from raftdjango.formats.wire.commit_token import CommitToken

TIMEOUT_S = 10 * ABSENCE_TIMEOUT_S


wall_clock = time.time  # noqa: TID251 - file times use the wall clock


class Clock:
    """A clock that advances only when code sleeps."""

    def __init__(self) -> None:
        self.now = 0.0
        self.started = wall_clock()
        self.at: list[tuple[float, Callable[[], object]]] = []

    def monotonic(self) -> float:
        return self.now

    def time(self) -> float:
        return self.started + self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        while self.at and self.now >= self.at[0][0]:
            self.at.pop(0)[1]()


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    for module in (client_socket, node_down):
        monkeypatch.setattr(module, "time", clock)
    return clock


@pytest.fixture
def settings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    monkeypatch.chdir(tmp_path)  # The length of a socket's path is limited.
    return Settings(nodes={"n1": "http://127.0.0.1:1"}, data_dir=Path("raft"))


def ask(settings: Settings, *, timeout_s: float = TIMEOUT_S) -> str:
    """Propose a command, and return the message of the resulting `ClusterUnavailable`."""
    client = SocketClient("default", settings=settings, database=Path("db.sqlite3"))
    with pytest.raises(ClusterUnavailable) as caught:
        client.propose(b"id", b"command", timeout_s=timeout_s)
    return str(caught.value)


def lock_with(settings: Settings, text: str, *, seconds_ago: float = 2 * RESTART_TIMEOUT_S) -> None:
    settings.data_dir.mkdir(exist_ok=True)
    lock = settings.data_dir / "lock"
    lock.write_text(text)
    os.utime(lock, (wall_clock() - seconds_ago,) * 2)


def ended_process() -> int:
    with subprocess.Popen([sys.executable, "-c", ""]) as process:
        process.wait()
    return process.pid


@pytest.mark.parametrize("ran_before", [False, True])
def test_a_raftnode_that_was_not_started_is_reported(
    clock: Clock, settings: Settings, ran_before: bool
) -> None:
    if ran_before:
        lock_with(settings, f"{ended_process()}\n")
    path = settings.socket_path("default")
    assert ask(settings) == (
        f"Nothing was written: No raftnode is listening at {path}. Start it with 'manage.py raftnode'."
    )
    assert ABSENCE_TIMEOUT_S <= clock.now < TIMEOUT_S / 2


def test_raftnode_that_serves_only_other_databases_is_reported(
    clock: Clock, settings: Settings
) -> None:
    other = settings.socket_path("ledger")
    other.parent.mkdir(parents=True)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(other))
        listener.listen(1000)
        assert "running, but does not serve the database 'default'. Restart" in ask(settings)
    assert "No raftnode is listening" in ask(settings), "a killed raftnode leaves its sockets"


def test_client_waits_for_a_raftnode_that_exited_recently(clock: Clock, settings: Settings) -> None:
    lock_with(settings, f"{ended_process()}\n", seconds_ago=1)
    ask(settings)
    assert clock.now >= TIMEOUT_S


def test_lock_file_records_when_the_raftnode_exited(settings: Settings) -> None:
    lock = DataDirLock(settings.data_dir)
    lock.acquire()
    os.utime(settings.data_dir / "lock", (0, 0))
    lock.release()
    assert wall_clock() - (settings.data_dir / "lock").stat().st_mtime < RESTART_TIMEOUT_S


def test_lock_request_raises_if_no_raftnode_is_listening(clock: Clock, settings: Settings) -> None:
    """The lock request fails at once, so that the commit does not have to wait a second time."""
    client = SocketClient("default", settings=settings, database=Path("db.sqlite3"))
    with pytest.raises(ClusterUnavailable, match="No raftnode is listening"):
        client.lock(LockRequest(proposal_id=b"id"), timeout_s=TIMEOUT_S)


def test_timeout_shorter_than_the_grace_period_is_respected(
    clock: Clock, settings: Settings
) -> None:
    ask(settings, timeout_s=ABSENCE_TIMEOUT_S / 2)
    assert clock.now == pytest.approx(ABSENCE_TIMEOUT_S / 2)


@pytest.mark.parametrize("text", ["{pid}\n", "", "{pid}?"])
def test_client_waits_for_a_starting_or_stopping_raftnode(
    clock: Clock, settings: Settings, text: str
) -> None:
    lock_with(settings, text.format(pid=os.getpid()))
    ask(settings)
    assert clock.now >= TIMEOUT_S


def test_client_waits_for_a_raftnode_that_starts_in_the_grace_period(
    clock: Clock, settings: Settings
) -> None:
    clock.at = [(ABSENCE_TIMEOUT_S / 2, lambda: lock_with(settings, f"{os.getpid()}\n"))]
    ask(settings)
    assert clock.now >= TIMEOUT_S


def test_grace_period_restarts_when_the_raftnode_disappears(
    clock: Clock, settings: Settings
) -> None:
    lock_with(settings, f"{os.getpid()}\n")
    clock.at = [(2 * ABSENCE_TIMEOUT_S, lambda: (settings.data_dir / "lock").unlink())]
    ask(settings)
    assert 3 * ABSENCE_TIMEOUT_S <= clock.now < TIMEOUT_S / 2


def test_client_waits_for_a_killed_raftnode(clock: Clock, settings: Settings) -> None:
    """A killed raftnode leaves its socket behind, and is expected to restart."""
    path = settings.socket_path("default")
    path.parent.mkdir(parents=True)
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(os.fspath(path))
    ask(settings)
    assert clock.now >= TIMEOUT_S


class Vanishing:
    """A connection whose raftnode dies after receiving the request."""

    belongs_to_this_process = is_open = True

    def round_trip(
        self, request: application_pb2.Request, deadline: float
    ) -> application_pb2.Response:
        raise ConnectionLost("gone")

    def close(self) -> None:
        pass


def test_possibly_accepted_proposal_is_retried_until_the_deadline(
    clock: Clock, settings: Settings
) -> None:
    client = SocketClient("default", settings=settings, database=Path("db.sqlite3"))
    client._stream = Vanishing()  # type: ignore[assignment]
    command = encode_command(Command(bytes(24), 12345, WriteSet(1, ())))
    with pytest.raises(CommitUncertain) as caught:
        client.propose(bytes(24), command, timeout_s=TIMEOUT_S)
    assert clock.now >= TIMEOUT_S
    assert CommitToken.parse(caught.value.token) == ("default", bytes(24), 12345, b"")


def test_a_supervised_process_waits_silently(
    clock: Clock,
    settings: Settings,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(node_down.logger, "filters", [])
    node_down.wait_silently()
    ask(settings)
    assert caplog.messages == []


def test_reason_for_waiting_is_logged_once(
    clock: Clock, settings: Settings, caplog: pytest.LogCaptureFixture
) -> None:
    ask(settings)
    (said,) = caplog.messages
    assert said.startswith("Waiting for the raftnode. No raftnode is listening at ")
    assert "Start it with 'manage.py raftnode'" in said
    caplog.clear()
    ask(settings, timeout_s=ABSENCE_TIMEOUT_S / 2)
    assert caplog.messages == []


def test_the_message_names_the_systemd_service(
    clock: Clock, settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTDJANGO_SERVICE", "mysite-raftnode")
    message = ask(settings)
    assert message.startswith("Nothing was written: No raftnode is listening")
    assert "Start it with 'systemctl start mysite-raftnode'" in message
