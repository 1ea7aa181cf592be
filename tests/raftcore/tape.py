"""Record a node's trace in memory."""

from __future__ import annotations

from raftcore.trace import TraceWriter


class Tape(list):
    """A trace in memory."""

    def __init__(self, node_id: str) -> None:
        super().__init__()
        self.trace = TraceWriter(self.append, node_id)
