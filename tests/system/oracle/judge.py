"""Scripts for the judge, which is the process that reruns a round's programs on stock SQLite."""

from __future__ import annotations

import sqlite3
from bisect import bisect_right
from contextlib import closing
from pathlib import Path
from typing import Any

from django.db import connection
from django.test import override_settings

from tests.system.oracle import schema
from tests.system.oracle.contents import UNTOLD, contents, differences
from tests.system.oracle.history import AFTER, BEFORE, Record, Round, load
from tests.system.oracle.program import Program

SHOWN_MAX = 3


def create(file: str) -> None:
    """Create the initial database file for the first round."""
    schema.create()
    Path(file).write_bytes(connection.connection.serialize())


def judge(directory: str, conditions: dict[str, Any], own_keys: bool, next_file: str) -> list[str]:
    """Return a round's differences from stock SQLite, and write the next round's initial file."""
    path = Path(directory)
    records = load(Path(directory))
    stock = Stock(Round(**conditions), own_keys)
    indexes = [0]
    states = [(path / BEFORE).read_bytes()]
    stock.restore(states[0])
    for record in sorted((r for r in records if r.index), key=lambda r: r.index):
        answers = stock.run(record)
        if not agree(record, answers):
            return [explain(record, f"committed at {record.index}", answers)]
        if record.index == indexes[-1] or (record.last or record.index) < record.index:
            return [
                explain(record, f"was not alone at {record.index}, or not seen at once", answers)
            ]
        indexes.append(record.index)
        states.append(stock.database.serialize())
    wrong = []
    for record in records:
        if not record.index and record.last is not None:
            oldest = oldest_visible_index(record, records)
            first, last = (bisect_right(indexes, at) for at in (oldest, max(oldest, record.last)))
            wrong += stock.find_state(record, states[first - 1 : last], oldest)
    stock.restore(states[-1])
    with closing(sqlite3.connect(path / AFTER, isolation_level=None)) as cluster:
        final = [contents(database, all_keys=own_keys) for database in (cluster, stock.database)]
        wrong = [*wrong[:SHOWN_MAX], *differences(*final)]
        if not wrong:
            stock.take_keys(cluster)
    Path(next_file).write_bytes(stock.database.serialize())
    return wrong


def oldest_visible_index(record: Record, records: list[Record]) -> int:
    """Return the index of the oldest state that a program is allowed to see."""
    if record.current_at is None:
        return record.first
    returned = (r for r in records if r.ended_at is not None and r.ended_at < record.current_at)
    return max([record.first, *(r.index for r in returned if r.index)])


def agree(record: Record, answers: list[str]) -> bool:
    return record.answers == (answers if record.is_complete else answers[: len(record.answers)])


def explain(record: Record, what: str, answers: list[str]) -> str:
    lines = [f"Program {record.seed} ({record.conditions}; faults: {record.faults}) {what}."]
    for number, ours in enumerate(record.answers):
        theirs = answers[number] if number < len(answers) else "nothing"
        if ours != theirs:
            return "\n".join([*lines, f"  cluster  {ours}", f"  stock    {theirs}"])
        lines.append(f"  both     {ours[:200]}")
    return "\n".join([*lines, f"  stock    {answers[len(record.answers) :]}"])


class Stock:
    """Django's own backend, on an in-memory database that can be reset to any saved state."""

    def __init__(self, round_: Round, own_keys: bool) -> None:
        self._round = round_
        self._own_keys = own_keys

    def restore(self, state: bytes) -> None:
        """Load a saved state into a new connection.

        The prepared statements and full-text tables of the old connection would no longer be valid.
        """
        if connection.connection is not None:
            connection.connection.close()
        connection.connect()
        self.database: sqlite3.Connection = connection.connection
        self.database.deserialize(state)

    def run(self, record: Record) -> list[str]:
        sequences = self.database.execute("SELECT seq, name FROM sqlite_sequence").fetchall()
        program = Program(record, self._round, keys_given=not self._own_keys)
        # With DEBUG, Django binds a failed statement's values again, which may raise another error.
        with override_settings(DEBUG=record.conditions.endswith("DEBUG=True")):
            program.run()
        if program.answers[0].startswith("migrate"):
            # Stock Django reuses deleted keys after it has rebuilt a table; the cluster does not.
            self.database.executemany(
                "UPDATE sqlite_sequence SET seq = max(seq, ?) WHERE name = ?", sequences
            )
        return program.answers

    def find_state(self, record: Record, states: list[bytes], oldest: int) -> list[str]:
        """Check a program that committed nothing against the states that it may have seen.

        In at least one state, the program must get the same results and change nothing.
        """
        what = "matches no state"
        best = []
        best_count = -1
        for state in reversed(states):
            self.restore(state)
            answers = self.run(record)
            if agree(record, answers):
                if not record.is_complete or not (lost := self._changes_since(state)):
                    return []
                what = f"saved nothing, but stock SQLite did ({lost})"
            count = sum(a == b for a, b in zip(record.answers, answers, strict=False))
            if count > best_count:
                best = answers
                best_count = count
        return [explain(record, f"{what} of {oldest} to {record.last}", best)]

    def _changes_since(self, state: bytes) -> str:
        if self.database.serialize() == state:
            return ""
        after = contents(self.database, all_keys=False)
        self.restore(state)
        return "; ".join(differences(contents(self.database, all_keys=False), after))

    def take_keys(self, cluster: sqlite3.Connection) -> None:
        """Copy the `UNTOLD` tables from the cluster, so the next round starts with equal keys."""
        for table in UNTOLD:
            rows = cluster.execute(f"SELECT * FROM {table}").fetchall()
            triggers = self.database.execute(
                "SELECT name, sql FROM sqlite_master WHERE type = 'trigger' AND tbl_name = ?",
                [table],
            ).fetchall()
            for name, _ in triggers:
                self.database.execute(f"DROP TRIGGER {name}")
            self.database.execute(f"DELETE FROM {table}")
            for row in rows:
                self.database.execute(
                    f"INSERT INTO {table} VALUES ({','.join('?' * len(row))})", row
                )
            for _, sql in triggers:
                self.database.execute(sql)
        self.database.execute("DELETE FROM sqlite_sequence")
        self.database.executemany(
            "INSERT INTO sqlite_sequence VALUES (?, ?)",
            cluster.execute("SELECT * FROM sqlite_sequence WHERE name GLOB 'oracle_*'"),
        )
