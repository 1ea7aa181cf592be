"""The conditions of a round, and the recorded query results of its programs."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from pathlib import Path

BEFORE, AFTER = "stock-before.sqlite3", "cluster-after.sqlite3"
"""These files are stored next to the journals of a round."""


@dataclass(frozen=True)
class Round:
    """A period of a few seconds in which all clients run programs under the same conditions."""

    name: str
    """The prefix of the seeds of this round's programs."""
    mode: str | None
    """`OPTIONS["transaction_mode"]`, "KEEP_LOCK", or "mixed" if each program chooses its mode."""
    faults: str
    """The fault level: "none", "yields", "lock" or "kill".

    "yields" calls `yield_lock()`, "lock" also revokes the write lock, and "kill" also kills
    processes.
    """
    seconds: float
    mistake: str = ""
    threads: int = 1
    """The number of threads that run programs in each application process."""

    @property
    def has_faults(self) -> bool:
        return self.faults in {"lock", "kill"}


@dataclass
class Record:
    """The record of one program that ran on the cluster. A program is a single transaction."""

    seed: str
    hints: dict[str, list[int]]
    """Keys that existed shortly before the program began."""
    first: int
    """The node's applied index before the program began."""
    last: int | None = None
    """The node's applied index after the program ended, or None if the program was killed."""
    index: int | None = None
    """The log index at which the program committed."""
    current_at: float | None = None
    """The monotonic time at which the program began, unless its reads were allowed to lag."""
    ended_at: float | None = None
    answers: list[str] = field(default_factory=list)
    keys: list[int | None] = field(default_factory=list)
    """The keys that were assigned to the program's new objects."""
    live_keys: list[str] = field(default_factory=list)
    """The value of `Program.live_keys` when the program ended or proposed its commit."""
    reserved_keys: dict[str, int] = field(default_factory=dict)
    """The keys that `yield_lock()` has reserved, with the node's applied index at that time."""
    rejection: str = ""
    """An error that stock SQLite would not raise. `answers` has the results before the error."""
    proposal: tuple[str, int] | None = None
    """The id and the expiry of a write-set with an unknown outcome."""
    conditions: str = ""
    faults: list[str] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        return self.last is not None and not self.rejection


def load(directory: Path) -> list[Record]:
    """Read the journals of a round. The last line about a program supersedes earlier lines."""
    records = {}
    for path in sorted(directory.glob("*.jsonl")):
        for line in path.read_text().split("\n")[:-1]:  # A kill may truncate the last line.
            record = Record(**json.loads(line))
            records[record.seed] = record
    return list(records.values())
