"""Simulated application processes that take locks and write without blocking the test."""

from __future__ import annotations

from contextlib import closing

from raftdjango.backends.node_client import LockedOut
from raftdjango.formats.entries import (
    ApplyResultKind,
    BlindDelete,
    Command,
    KeyLease,
    WriteSet,
    encode_command,
)
from raftdjango.formats.wire.application_pb2 import LockState
from tests.support.node.nodes import NOTES, asking
from tests.support.simulated_nodes.clockwork import Event

MOMENT_S = 0.04
"""The time that passes after each step, enough for a write to become visible on all nodes."""
TIMEOUT_S = 600.0
SENT_BACK = "sent back"


class Workers:
    """One machine's application processes, each with one transaction and its own connection."""

    def __init__(self, cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.answered: dict[bytes, LockState] = {}
        """Each transaction's last response, unless it told the transaction to keep waiting."""
        self.reason: dict[bytes, str] = {}
        """The reason for waiting that each transaction last received."""
        self.holder_waits_for_rows = False
        """What the last response to any waiting transaction said about the holder."""
        self.ends: dict[bytes, int | str] = {}
        """The log index of each write that has returned, or `SENT_BACK`."""
        self.leased_keys: dict[bytes, int] = {}
        """The key that each lease was granted, by proposal id."""
        self._clients = {}
        self._calls = {}
        self._may_apply = Event()

    def take(self, token: bytes, *keys: int, **options) -> bool:
        """Request row locks, or the write lock if no keys are given. Return whether granted."""
        self.begin_taking(token, *keys, **options)
        self._wait_a_moment(token)
        return self.has(token)

    def begin_taking(self, token: bytes, *keys: int, timeout_s=TIMEOUT_S, **options) -> None:
        def take(client) -> None:
            request = asking(token, *keys, **options)
            while (state := client.lock(request, timeout_s=timeout_s)).waiting:
                self.reason[token] = state.reason
                self.holder_waits_for_rows = state.holder_waits_for_rows
            self.answered[token] = state

        self.answered.pop(token, None)
        self._begin(token, take)

    def has(self, token: bytes) -> bool:
        """Return whether the transaction's last request was granted."""
        return token in self.answered and self.answered[token].granted

    def waits(self, token: bytes) -> bool:
        return token in self._calls and not self._calls[token].done()

    def keep_alive(self, token: bytes, **options) -> LockState:
        """Ask whether the transaction still has the write lock, as the watchdog does."""
        with closing(self.cluster.client(self.name)) as client:
            return client.keep_alive(token, **options)

    def end(self, token: bytes, *, keep_rows: bool = False) -> None:
        """End a transaction, even if it is waiting. With `keep_rows`, only yield the write lock."""
        if self.waits(token):
            self._calls.pop(token).interrupt()
            self.cluster.pass_time(0.001)
            self.kill(token)
        elif token in self._clients:
            self._clients[token].unlock(token, keep_rows=keep_rows)
        self._wait_a_moment(token)

    def kill(self, token: bytes) -> None:
        """Close the connection without unlocking, as if its process had been killed."""
        self._clients.pop(token).close()

    def write(self, token: bytes, body=1, **options) -> None:
        """Propose a command. A number stands for a write of the note with that key."""
        self.begin_writing(token, body, **options)
        self._wait_a_moment(token)

    def begin_writing(self, token: bytes, body=1, *, fail_if_locked: bool = True) -> None:
        if isinstance(body, int):
            body = WriteSet(self.cluster.version, (BlindDelete(NOTES, ((body,),)),))

        def write(client) -> None:
            expires_at_ms = client.cluster_time_ms() + int(1000 * TIMEOUT_S)
            command = encode_command(Command(token, expires_at_ms, body))
            try:
                outcome = client.propose(
                    token, command, timeout_s=TIMEOUT_S, fail_if_locked=fail_if_locked
                )
            except LockedOut:
                self.ends[token] = SENT_BACK
            else:
                assert outcome.apply_result.kind is ApplyResultKind.APPLIED, outcome
                self.ends[token] = outcome.log_index

        self.ends.pop(token, None)
        self.cluster.proposed.add(token)
        self._begin(token, write)

    def lease_and_yield(self, token: bytes, lease_ids: list[bytes]) -> None:
        """Lease one key per id, and let the leader release the write lock afterward."""

        def lease(client) -> None:
            expires_at_ms = client.cluster_time_ms() + int(1000 * TIMEOUT_S)
            commands = {
                lease_id: encode_command(Command(lease_id, expires_at_ms, KeyLease("note", 1)))
                for lease_id in lease_ids
            }
            results = client.propose_leases(commands, timeout_s=TIMEOUT_S, releasing=token)
            for lease_id, result in results.items():
                self.leased_keys[lease_id] = result.first_key

        self._begin(token, lease)
        self._wait_a_moment(token)

    def stop_applying(self) -> None:
        """Keep this machine's applier waiting until `apply_again`."""
        if self.cluster[self.name].before_applying is None:
            self._may_apply = Event()
            self.cluster[self.name].before_applying = self._may_apply.wait

    def apply_again(self) -> None:
        if self.cluster[self.name].before_applying is not None:
            self.cluster[self.name].before_applying = None
            self._may_apply.set()
            self.cluster.pass_time(MOMENT_S)

    def raise_errors(self) -> None:
        """Re-raise the exception of any process that has failed."""
        for call in self._calls.values():
            if call.done():
                call.result()

    def _begin(self, token: bytes, function) -> None:
        assert not self.waits(token)
        if token in self._calls:
            self._calls[token].result()
        if token not in self._clients:
            self._clients[token] = self.cluster.client(self.name)
        self._calls[token] = self.cluster.begin(function, self._clients[token])

    def _wait_a_moment(self, token: bytes) -> None:
        self.cluster.pass_time(MOMENT_S)
        if token in self._calls and self._calls[token].done():
            self._calls[token].result()


def applied(cluster) -> list[bytes]:
    """Return the tokens of the processes' writes that any node has applied, in the log's order."""
    sql = "SELECT proposal_id FROM raftdjango_outcome ORDER BY log_index"
    rows = max((cluster.rows(name, sql) for name in cluster.running), key=len)
    return [token for (token,) in rows if token in cluster.proposed]


def locks(cluster, leader: str = "n1") -> dict:
    """Return the lock information from the leader's status."""
    status = cluster.status(leader)
    assert status["role"] == "leader"
    return status["turns"]


def is_idle(cluster, leader: str = "n1") -> bool:
    """Return whether the leader has no held locks, lock requests or waiting writes."""
    idle = {"holder": None, "waiting": 0, "held": 0, "rows": 0}
    return locks(cluster, leader).items() >= idle.items()
