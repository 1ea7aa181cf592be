"""The requests that tests send to both simulated and real raftnodes."""

from __future__ import annotations

from typing import Any

from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindInsert,
    Command,
    LockedRow,
    Pins,
    Statement,
    Table,
    WriteSet,
    encode_command,
)
from raftdjango.formats.entries.locked_rows import encode_locked_rows
from raftdjango.formats.wire import application_pb2
from raftdjango.node.write_lock.node import RESEND_INTERVAL_S
from tests.support.waiting import TIMEOUT_S

GROUP = "default"
NODE_TIMEOUT_S = 30.0
NOTES = Table("note", ("id", "text"), (0,))


def command(body: Any, *, client: SocketClient, expires_in_ms: int = 20_000) -> tuple[bytes, bytes]:
    """Return a proposal id and an encoded command that expires after `expires_in_ms`."""
    proposal_id = proposal_ids.next()
    expires_at_ms = client.cluster_time_ms() + expires_in_ms
    return proposal_id, encode_command(Command(proposal_id, expires_at_ms, body))


def make_table(client: SocketClient) -> int:
    """Create the table `note`, and return the new schema version."""
    return run_sql(client, "CREATE TABLE note (id INTEGER PRIMARY KEY AUTOINCREMENT, text TEXT)")


def run_sql(client: SocketClient, *statements: str) -> int:
    """Propose each statement as an entry, and return the resulting schema version."""
    pins = Pins(b"\0" * 16, "2026-01-01 00:00:00.000")
    version = 0
    for sql in statements:
        write_set = WriteSet(0, (Statement(sql, (), pins),))
        outcome = client.propose(*command(write_set, client=client), timeout_s=NODE_TIMEOUT_S)
        assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
        version = outcome.log_index
    return version


def asking(token: bytes, *keys: int, **options: Any) -> application_pb2.LockRequest:
    """Build a request to lock these notes, or for the write lock if no keys are given."""
    if keys:
        usual: dict[str, Any] = {
            "rows": encode_locked_rows(LockedRow("note", (key,)) for key in keys)
        }
    else:
        usual = {
            "hold_limit_ms": 600_000,
            "stall_timeout_ms": int(1000 * NODE_TIMEOUT_S),
            "holder": "a test",
        }
    return application_pb2.LockRequest(proposal_id=token, **usual | options)


def lock(
    client: SocketClient, token: bytes, *keys: int, **options: Any
) -> application_pb2.LockState:
    """Request row locks or the write lock, and wait until it is granted or denied."""
    take = asking(token, *keys, **options)
    for _ in range(
        int(TIMEOUT_S / RESEND_INTERVAL_S)
    ):  # Count attempts instead of reading the clock, which may be virtual.
        if not (state := client.lock(take, timeout_s=NODE_TIMEOUT_S)).waiting:
            return state
    raise AssertionError(state.reason)


def insert(schema_version: int, key: int, text: str) -> WriteSet:
    """A write-set that inserts one note."""
    return WriteSet(schema_version, (BlindInsert(NOTES, (0, 1), (key, text)),))


def write(cluster, client: SocketClient, key: int, *, timeout_s: float = NODE_TIMEOUT_S):
    """Insert the note with this key, and return the outcome."""
    proposal = command(insert(cluster.version, key, f"note {key}"), client=client)
    outcome = client.propose(*proposal, timeout_s=timeout_s)
    assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
    return outcome


class Writer:
    """Writes notes through one simulated node until `finish()`. Every write must succeed."""

    def __init__(self, cluster, name: str, first: int, pause_s: float = 0.0) -> None:
        self.acknowledged: list[int] = []
        self._pause_s = pause_s
        self._goes_on = True
        self._writing = cluster.begin(self._write, cluster, cluster.client(name), first)

    def _write(self, cluster, client: SocketClient, first: int) -> None:
        while self._goes_on:
            write(cluster, client, key := first + len(self.acknowledged))
            self.acknowledged.append(key)
            if self._pause_s:
                cluster.pass_time(self._pause_s)

    def finish(self) -> list[int]:
        self._goes_on = False
        self._writing.result()
        return self.acknowledged


def member(status: dict, name: str) -> dict:
    """Return the named member's row in a status."""
    return next(row for row in status["members"] if row["id"] == name)
