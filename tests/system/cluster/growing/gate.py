"""Pauses a migration, in `migrate` or in a node's applier, while a file exists on that machine.

The `Gate` model's table has an index on `REVERSE(name)`, so any process that rebuilds the table
calls `reverse_at_gate()`.
"""

from __future__ import annotations

import sys
import time
from pathlib import Path

APPLIER = "applier"
WORKER = "worker"


class Gate:
    """Pauses either the applier or the application processes of one machine."""

    def __init__(self, directory: Path, who: str) -> None:
        self.closed = directory / f"gate of the {who} is closed"
        self.reached = directory / f"gate of the {who} was reached"

    def close(self) -> None:
        self.reached.unlink(missing_ok=True)
        self.closed.touch()

    def open(self) -> None:
        self.closed.unlink(missing_ok=True)

    def go_through(self) -> None:
        self.reached.touch()
        while self.closed.exists():
            time.sleep(0.02)


def reverse_at_gate(directory: Path, text: str) -> str:
    Gate(directory, APPLIER if "raftnode" in sys.argv else WORKER).go_through()
    return text[::-1]
