"""Tests of `manage.py raftnode` as a real process in a single-node cluster."""

from __future__ import annotations

import datetime as dt
import json
import os
import re
import shutil
import signal
import socket
import sqlite3
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
import requests
from django.db import OperationalError

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import Settings
from raftdjango.formats.entries import FORMAT_VERSION, ApplyResultKind
from tests.support.harness import ROOT, Process, free_ports
from tests.support.harness.forked import run_module
from tests.support.harness.measuring import save_coverage
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, make_table
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.cluster


class Machine:
    """A directory with one node's files, and its raftnode."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="rn"))
        self.database = self.directory / "db.sqlite3"
        self.data_dir = self.directory / "raft"
        self.output = self.directory / "output.log"
        self.process: Process | None = None
        self.clients: list[SocketClient] = []
        self.url = f"http://127.0.0.1:{free_ports(1)[0]}"

    def environment(self, settings: dict[str, Any]) -> dict[str, str]:
        return {
            **os.environ,
            "DJANGO_SETTINGS_MODULE": "tests.support.node.process_settings",
            "NODE_TEST_DIRECTORY": str(self.directory),
            "NODE_TEST_SETTINGS": json.dumps({"NODES": {"n1": self.url}, **settings}),
        }

    def launch(self, arguments: Sequence[str], settings: dict[str, Any], **streams: Any) -> Process:
        return run_module(
            ["django", "raftnode", *arguments],
            ROOT,
            env=self.environment(settings),
            stdin=subprocess.DEVNULL,
            **streams,
        )

    def start(self, **settings: Any) -> None:
        """Start the raftnode and wait until it is ready."""
        lives = self.log().count("n1 ready\n")
        with self.output.open("ab") as output:
            self.process = self.launch((), settings, stdout=output, stderr=output)
        wait_until(lambda: self.log().count("n1 ready\n") > lives or self.died(), "ready")
        assert not self.died(), self.log()

    def died(self) -> bool:
        return self.process is not None and self.process.poll() is not None

    def log(self) -> str:
        return self.output.read_text() if self.output.exists() else ""

    def end(self, number: int) -> int:
        """Send a signal and wait for the exit code."""
        assert self.process is not None
        self.process.send_signal(number)
        return self.process.wait(TIMEOUT_S)

    def run(self, *arguments: str, **settings: Any) -> subprocess.CompletedProcess[str]:
        """Run a raftnode until it exits."""
        with tempfile.TemporaryFile("w+") as errors:
            process = self.launch(arguments, settings, stdout=subprocess.DEVNULL, stderr=errors)
            try:
                code = process.wait(TIMEOUT_S)
            finally:
                process.kill()
            errors.seek(0)
            return subprocess.CompletedProcess(arguments, code, stderr=errors.read())

    def startup_error(self, *arguments: str, **settings: Any) -> str:
        """Assert that the raftnode refuses to start, and return its one-line error message."""
        process = self.run(*arguments, **settings)
        assert process.returncode == 1, process
        assert "Traceback" not in process.stderr
        line, *more = process.stderr.strip().splitlines()
        assert not more, process.stderr
        return line

    def client(self) -> SocketClient:
        settings = Settings(nodes={"n1": self.url}, data_dir=self.data_dir)
        client = SocketClient("default", settings=settings, database=self.database)
        self.clients.append(client)
        return client

    def keys(self) -> list[int]:
        with closing(sqlite3.connect(self.database)) as connection:
            return [key for (key,) in connection.execute("SELECT id FROM note ORDER BY id")]

    def close(self) -> None:
        for client in self.clients:
            client.close()
        save_coverage(self.process)
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        shutil.rmtree(self.directory)


@pytest.fixture
def machine() -> Iterator[Machine]:
    machine = Machine()
    try:
        yield machine
    finally:
        machine.close()


def write(client: SocketClient, version: int, key: int, text: str = "x") -> None:
    proposal = command(insert(version, key, text), client=client, expires_in_ms=600_000)
    outcome = client.propose(*proposal, timeout_s=TIMEOUT_S)
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED


@pytest.mark.smoke
def test_kill_9_loses_no_acknowledged_write_and_writers_wait(machine):
    machine.start()
    client = machine.client()
    version = make_table(client)
    acknowledged: list[int] = []
    enough = threading.Event()

    def writer() -> None:
        key = 1
        while not enough.is_set():
            write(client, version, key)
            acknowledged.append(key)
            key += 1

    def await_writes(count: int) -> None:
        goal = len(acknowledged) + count
        wait_until(lambda: len(acknowledged) > goal or writing.done(), "writes")

    with ThreadPoolExecutor(1) as thread:
        writing = thread.submit(writer)
        try:
            for _ in range(2):
                await_writes(20)
                machine.end(signal.SIGKILL)
                machine.start()
            await_writes(1)
        finally:
            enough.set()
        writing.result()
    assert machine.keys() == acknowledged


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
@pytest.mark.smoke
def test_sigterm_and_sigint_shut_down_cleanly(machine, number):
    machine.start()
    write(machine.client(), make_table(machine.client()), 1)
    assert machine.end(number) == 0
    assert "Stopped raftnode n1" in machine.log()
    assert "Traceback" not in machine.log()
    assert not (machine.data_dir / "default" / "node.sock").exists()


def test_log_timestamps_are_in_utc(machine):
    before = dt.datetime.now(dt.UTC)
    machine.start()
    machine.end(signal.SIGTERM)
    lines = [line for line in machine.log().splitlines() if line != "raftnode n1 ready"]
    stamps = [line.split(" ", 1)[0] for line in lines]
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", s) for s in stamps), lines
    times = list(map(dt.datetime.fromisoformat, stamps))
    assert before - dt.timedelta(seconds=1) <= min(times) <= max(times) <= dt.datetime.now(dt.UTC)


def test_restart_keeps_the_cluster_id(machine):
    machine.start()
    before = machine.client().status(timeout_s=NODE_TIMEOUT_S)["cluster_id"]
    machine.end(signal.SIGTERM)
    machine.start()
    assert machine.client().status(timeout_s=NODE_TIMEOUT_S)["cluster_id"] == before


@pytest.mark.smoke
def test_second_raftnode_on_the_same_directory_refuses_to_start(machine):
    machine.start()
    assert machine.process is not None
    line = machine.startup_error()
    assert f"Another raftnode (process {machine.process.pid}) is already using the data dir" in line
    machine.client().refresh(timeout_s=NODE_TIMEOUT_S)


def test_a_socket_left_by_a_dead_node_is_replaced(machine):
    machine.start()
    machine.end(signal.SIGKILL)
    assert (machine.data_dir / "default" / "node.sock").exists()
    machine.start()
    machine.client().refresh(timeout_s=NODE_TIMEOUT_S)


def test_lost_database_is_rebuilt_from_the_log(machine):
    machine.start()
    version = make_table(machine.client())
    for key in (1, 2, 3):
        write(machine.client(), version, key)
    machine.end(signal.SIGTERM)
    for path in machine.directory.glob("db.sqlite3*"):
        path.unlink()
    machine.start()
    machine.client().refresh(timeout_s=NODE_TIMEOUT_S)
    assert machine.keys() == [1, 2, 3]


def test_refuses_to_start_without_its_log(machine):
    machine.start()
    machine.end(signal.SIGTERM)
    shutil.rmtree(machine.data_dir)
    assert "the log was lost" in machine.startup_error()


def test_refuses_to_start_without_its_identity_file(machine):
    machine.start()
    machine.end(signal.SIGTERM)
    (machine.data_dir / "default" / "identity.json").unlink()
    assert "identity.json is missing" in machine.startup_error()


def test_refuses_to_start_on_another_nodes_data_directory(machine):
    machine.start()
    machine.end(signal.SIGTERM)
    line = machine.startup_error(NODE_ID="n2", NODES={"n2": machine.url})
    assert "belongs to node 'n1', but this is node 'n2'" in line


def test_refuses_to_start_on_another_clusters_database(machine):
    machine.start()
    machine.end(signal.SIGTERM)
    other = Machine()
    try:
        other.start()
        other.end(signal.SIGTERM)
        for path in machine.directory.glob("db.sqlite3*"):
            path.unlink()
        shutil.copy(other.database, machine.database)
        assert "belongs to cluster" in machine.startup_error()
    finally:
        other.close()


def test_refuses_to_start_on_an_unadopted_database_and_leaves_it_unchanged(machine):
    with closing(sqlite3.connect(machine.database)) as connection:
        connection.execute("CREATE TABLE precious (id INTEGER PRIMARY KEY)")
    before = machine.database.read_bytes()
    assert "contains tables (precious)" in machine.startup_error()
    assert machine.database.read_bytes() == before
    assert [path.name for path in machine.directory.iterdir()] == ["db.sqlite3"]


def test_refuses_to_start_on_a_corrupt_log_and_names_the_segment(machine):
    machine.start()
    version = make_table(machine.client())
    for key in range(1, 20):
        write(machine.client(), version, key)
    machine.end(signal.SIGTERM)
    segment = min(
        path
        for path in (machine.data_dir / "default" / "log").iterdir()
        if path.stat().st_size > 4096
    )
    content = bytearray(segment.read_bytes())
    # Corrupt eight bytes, because four bytes of each record only serve to detect torn writes.
    for offset in range(1000, 1008):
        content[offset] ^= 0xFF
    segment.write_bytes(content)
    line = machine.startup_error()
    assert "The log is corrupt" in line
    assert segment.name in line


def test_port_in_use_is_reported_in_one_line(machine):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        line = machine.startup_error(NODES={"n1": f"http://127.0.0.1:{port}"})
    assert f"127.0.0.1:{port}: the port is in use" in line


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"NODE_ID": "n9"}, "n9"),
        ({"UNKNOWN": 1}, "UNKNOWN"),
        ({"HEARTBEAT_MS": 5000}, "HEARTBEAT_MS"),
        ({"NODES": {"n1": "http://192.0.2.1:7001"}}, "SECRET"),
        ({"DATA_DIR": __file__}, "DATA_DIR"),
    ],
)
def test_invalid_settings_are_reported_before_anything_is_written(machine, settings, words):
    process = machine.run(**settings)
    assert process.returncode == 1
    assert words in process.stderr
    assert "Traceback" not in process.stderr
    assert list(machine.directory.iterdir()) == []


def test_health_is_503_with_the_reason_while_the_node_cannot_apply(machine):
    machine.start()
    client = machine.client()
    version = make_table(client)
    url = machine.url + "/raft/v1/health/ready"
    assert requests.get(url, timeout=NODE_TIMEOUT_S).status_code == 200

    def readiness_error() -> dict[str, str]:
        answer = requests.get(url, timeout=NODE_TIMEOUT_S)
        return answer.json() if answer.status_code == 503 else {}

    with (
        ThreadPoolExecutor(1) as thread,
        closing(
            sqlite3.connect(machine.database, timeout=TIMEOUT_S, isolation_level=None)
        ) as intruder,
    ):
        intruder.execute("BEGIN IMMEDIATE")
        writing = thread.submit(write, client, version, 1)
        reason = "database's write lock is held by"
        wait_until(
            lambda: reason in readiness_error().get("detail", ""), "a node that is not ready"
        )
        assert readiness_error()["leader"] == "n1", "it leads, and yet is not ready"
    writing.result()
    wait_until(lambda: not readiness_error(), "readiness")


def test_unknown_database_alias_is_reported(machine):
    assert "is not a replicated database. Choose from: default" in machine.startup_error(
        "--database", "other"
    )


def test_a_log_that_cannot_be_written_stops_the_node_with_a_message(machine):
    """The write fails because of a file size limit, so waiting for free space would not help."""
    machine.start()
    client = machine.client()
    version = make_table(client)
    # Wait for the node's initial entries. Otherwise, applying one of them could hit the limit in
    # the database first.
    wait_until(
        lambda: client.status(timeout_s=NODE_TIMEOUT_S)["level"] == FORMAT_VERSION,
        "the format version",
    )
    # The limit is below the size of the log, but leaves room for what the raftnode prints.
    write(client, version, 0, "x" * 100_000)
    assert machine.process is not None
    subprocess.run(["prlimit", f"--pid={machine.process.pid}", "--fsize=65536"], check=True)
    with pytest.raises(Exception, match=r"may or may not|raftnode"):
        client.propose(*command(insert(version, 1, "x"), client=client), timeout_s=2.0)
    assert machine.process.wait(TIMEOUT_S) == 1
    assert "The log of group default could not be written" in machine.log()
    machine.start()
    write(machine.client(), version, 2)


def test_a_signal_handler_that_uses_a_waiting_connection_does_not_hang(machine):
    machine.start()
    client = machine.client()
    client.status(timeout_s=NODE_TIMEOUT_S)
    read = client._stream._read
    errors = []

    def handler(*_):
        with pytest.raises(OperationalError, match="signal handler") as caught:
            client.status(timeout_s=NODE_TIMEOUT_S)
        errors.append(caught.value)
        client.close()

    def interrupted(*arguments):
        signal.raise_signal(signal.SIGUSR1)
        return read(*arguments)

    client._stream._read = interrupted
    before = signal.signal(signal.SIGUSR1, handler)
    try:
        assert make_table(client)
        read = client._stream._read
        client._stream._read = interrupted
        with pytest.raises(OperationalError, match="signal handler"):
            client.refresh(timeout_s=NODE_TIMEOUT_S)
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert len(errors) == 2
