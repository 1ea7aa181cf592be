"""Floor nodes with raftdjango's backend and applier, to measure writes without consensus."""

from __future__ import annotations

from typing import TYPE_CHECKING

from benchmarks.floor.node import Node, frame, main
from raftdjango.applier import Applier, LogEntry, open_database
from raftdjango.entries import FORMAT_VERSION, encode_apply_result
from raftdjango.wire.application_pb2 import Request, Response

if TYPE_CHECKING:
    import socket
    from pathlib import Path


class ApplyingNode(Node):
    """Speaks as much of the worker protocol as the workloads need."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._applier = Applier(open_database(directory / "db.sqlite3"))
        self._applier.prepare()
        self._queue: list[socket.socket] = []
        """The holder of the write lock, followed by the waiting writers."""
        self._holder_has_proposed = False

    def take(self, writer: socket.socket, data: bytes) -> bytes | None:
        request = Request.FromString(data)
        if request.HasField("propose"):
            self._holder_has_proposed |= self._queue[:1] == [writer]
            return request.propose.command
        answer = Response(cluster_time_ms=1, format_version=FORMAT_VERSION)
        if request.HasField("hello"):
            answer.welcome.release = request.hello.release
            answer.welcome.transaction_bytes_max = 2**26
        elif request.HasField("lock"):
            self._queue.append(writer)
            if len(self._queue) > 1:
                return None
        elif request.HasField("unlock") and self._queue[:1] == [writer]:
            self._grant_next()
        if not request.HasField("hello"):
            answer.lock_state.granted = True
        writer.sendall(frame(answer.SerializeToString()))
        return None

    def _grant_next(self) -> None:
        del self._queue[:1]
        if self._queue:
            self._queue[0].sendall(
                frame(Response(lock_state={"granted": True}).SerializeToString())
            )

    def apply(self, entries: list[bytes]) -> None:
        numbered = enumerate(entries, self._applier.state.applied_index + 1)
        self._applied = self._applier.apply_batch(
            [LogEntry(n, 1, 1, entry) for n, entry in numbered]
        )
        if self._holder_has_proposed:
            self._holder_has_proposed = False
            self._grant_next()

    def answer(self, position: int) -> bytes:
        applied = self._applied[position]
        answer = Response()
        assert applied.result is not None
        answer.outcome.apply_result = encode_apply_result(applied.result)
        answer.outcome.log_index = applied.index
        return frame(answer.SerializeToString())


if __name__ == "__main__":
    main(ApplyingNode)
