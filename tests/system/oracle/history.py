"""The conditions of a round, and the records of the answers that its programs got."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path

BEFORE, AFTER = "stock-before.sqlite3", "cluster-after.sqlite3"
"""These files lie beside the journals of a round."""


@dataclass(frozen=True)
class Round:
    """For some seconds, all clients run programs under the same conditions."""

    name: str
    """The seeds of its programs begin with this."""
    mode: str | None
    """`OPTIONS["transaction_mode"]`, "KEEP_LOCK", or "mixed" if each program chooses its mode."""
    faults: str
    """One of "none", "yields", "lock" and "kill", each of which includes the earlier faults.

    They respectively do nothing, call `yield_lock()`, take the lock away, and kill processes.
    """
    seconds: float
    mistake: str = ""


@dataclass
class Record:
    """One program, which is one transaction, has run on the cluster."""

    seed: str
    hints: dict[str, list[int]]
    """These keys existed a moment before it began."""
    first: int
    """Its node had applied this log index before it began."""
    last: int | None = None
    """Its node had applied this log index after it ended; None if it was killed."""
    index: int | None = None
    """It committed at this log index."""
    answers: list[str] = field(default_factory=list)
    keys: list[int | None] = field(default_factory=list)
    """Its new objects were told these keys."""
    live_keys: list[str] = field(default_factory=list)
    """The value of `Program.live_keys` when the program ended or proposed its commit."""
    reserved_keys: dict[str, int] = field(default_factory=dict)
    """The keys that `yield_lock()` has reserved, with the node's applied index at that time."""
    refusal: str = ""
    """The cluster raised this, as stock SQLite would not; the answers are those before it."""
    proposal: tuple[str, int] | None = None
    """The id and the expiry of a write-set with an unknown outcome."""
    conditions: str = ""
    faults: list[str] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        return self.last is not None and not self.refusal


def load(directory: Path) -> list[Record]:
    """Read the journals of a round, in which the last line about a program counts."""
    records = {}
    for path in sorted(directory.glob("*.jsonl")):
        for line in path.read_text().split("\n")[:-1]:  # A kill may have cut the last one short.
            record = Record(**json.loads(line))
            records[record.seed] = record
    return list(records.values())
