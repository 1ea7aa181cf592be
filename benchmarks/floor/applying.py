"""The bare loops between the product's backend and its applier: a write's cost if consensus cost nothing."""

from __future__ import annotations

from typing import TYPE_CHECKING

from benchmarks.floor.node import Node, frame, main
from raftdjango.applier import Applier, LogEntry, open_database
from raftdjango.client.channel_pb2 import Answer, Request
from raftdjango.client.key_pipes import KeyPipes
from raftdjango.writeset import (
    LEVEL,
    Command,
    KeyLease,
    VerdictKind,
    encode_command,
    encode_verdict,
)

if TYPE_CHECKING:
    import socket
    from pathlib import Path

LEASE = KeyLease("project_item", 10**9)
"""One for the whole run.  The keys that the applier gives lie behind it."""


class ApplyingNode(Node):
    """Speaks as much of the local channel as the workloads need."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._applier = Applier(open_database(folder / "db.sqlite3"))
        self._applier.prepare()
        self.apply([encode_command(Command(b"lease", 0, LEASE))])
        self._keys = range(1, LEASE.count)
        self._pipes = KeyPipes(folder)

    def take(self, writer: socket.socket, data: bytes) -> bytes | None:
        request = Request.FromString(data)
        if request.HasField("propose"):
            return request.propose.command
        answer = Answer(cluster_time_ms=1, level=LEVEL)
        if request.HasField("hello"):
            answer.welcome.transaction_bytes_max = 2**26
        else:
            first = self._keys.start - self._pipes.take_back(LEASE.table)
            answer.keys.range.first, answer.keys.range.count = first, request.lease_keys.count
            keys = range(first + request.lease_keys.count, LEASE.count)
            self._keys = keys[self._pipes.offer(LEASE.table, keys, 1) :]
        writer.sendall(frame(answer.SerializeToString()))
        return None

    def apply(self, entries: list[bytes]) -> None:
        numbered = enumerate(entries, self._applier.state.applied_index + 1)
        self._applied = self._applier.apply_batch([LogEntry(n, 1, 1, each) for n, each in numbered])

    def answer(self, position: int) -> bytes:
        applied, answer = self._applied[position], Answer()
        assert applied.verdict is not None
        assert applied.verdict.kind is VerdictKind.APPLIED
        answer.outcome.verdict = encode_verdict(applied.verdict)
        answer.outcome.log_index = applied.index
        return frame(answer.SerializeToString())


if __name__ == "__main__":
    main(ApplyingNode)
