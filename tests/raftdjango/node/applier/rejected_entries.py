"""Random logs in which many entries are rejected after they have written pages."""

from __future__ import annotations

from random import Random

from raftdjango.formats.entries import (
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Insert,
    InsertStaged,
    KeyLease,
    RaiseFormatVersion,
    Stage,
    Subscribe,
    Table,
    Unstage,
)
from tests.raftdjango.node.applier.replica import Replica, sql

SCHEMA = (
    "CREATE TABLE parent (id integer PRIMARY KEY AUTOINCREMENT, name text UNIQUE, number int)",
    "CREATE TABLE child (id integer PRIMARY KEY, name text UNIQUE,"
    " number int REFERENCES parent (id) DEFERRABLE INITIALLY DEFERRED)",
    # This table has no foreign keys, so a rejected insert keeps its key. Reading `unreadable` fails
    # in Python, after SQLite has stored the row.
    "CREATE TABLE single (id integer PRIMARY KEY, name text UNIQUE, number int CHECK (number < 9),"
    " unreadable AS (CAST(x'ff' AS text)))",
)
PARENT, CHILD, SINGLE = (
    Table(name, ("id", "name", "number"), (0,)) for name in ("parent", "child", "single")
)
CACHE_PAGES = 30
LARGE_ROWS = 300
"""This many rows and their index entries fill the page cache several times."""
MISSING_PARENT = 10**9


class Workload:
    """Builds commands for a database whose page cache is so small that they outgrow it."""

    def __init__(self, node: Replica, seed: int) -> None:
        self._node = node
        self._random = Random(seed)
        self._next_key = 5000

    def setup(self) -> list[bytes]:
        """Return the commands that create the tables. The last row of `single` is special."""
        # SQLite's bug needs a transaction whose first pages are written to the log only once.
        in_order = sorted(self._rows(LARGE_ROWS), key=lambda row: row[1], reverse=True)
        rows = [(1000 + n, f"~{name}", 1) for n, (_, name, _) in enumerate(in_order)]
        rows += [*self._rows(LARGE_ROWS), (MISSING_PARENT - 1, "taken", 8)]
        return [
            self._node.wrap(RaiseFormatVersion(9)),
            self._node.command(
                *map(sql, SCHEMA),
                Insert(PARENT, (1, "taken", 1)),
                Insert(CHILD, (1, "taken", 1)),
                *[Insert(SINGLE, row) for row in rows],
            ),
        ]

    def batch(self) -> list[bytes]:
        """Return a few random commands."""
        kinds = [*LATE_FAILURES, *[Workload.small_write] * 5, Workload.large_write, Workload.other]
        steps = self._random.choices(kinds, k=self._random.randint(1, 6))
        return [command for step in steps for command in step(self)]

    def _rows(self, count: int) -> list[tuple[int, str, int]]:
        first = self._next_key
        self._next_key += count + 100
        return [(first + n, self._random.randbytes(200).hex(), 1) for n in range(count)]

    def _bad_import(self) -> list[tuple[int, str, int]]:
        *rows, (key, name, _) = self._rows(LARGE_ROWS)
        return [*rows, (key, name, MISSING_PARENT)]

    def bad_foreign_key(self) -> list[bytes]:
        return [self._node.command(*[Insert(CHILD, row) for row in self._bad_import()])]

    def bad_staged_rows(self) -> list[bytes]:
        rows = self._bad_import()
        first = rows[0][0]
        return [
            self._node.wrap(Stage(first, tuple(rows))),
            self._node.command(InsertStaged(CHILD, first, len(rows))),
            self._node.wrap(Unstage(first, len(rows))),
        ]

    def failing_statement(self) -> list[bytes]:
        """Update every row of `single` in one statement, which fails on the special row."""
        change = "SET name = iif(name > '~', name || 'x', substr(name, 3)), number = number + 1"
        return [self._node.command(ChangeWhere(SINGLE, (1, 2), change, ()))]

    def failing_migration(self) -> list[bytes]:
        inserts = [Insert(PARENT, row) for row in self._rows(LARGE_ROWS)]
        ending = self._random.choice(
            [
                "CREATE UNIQUE INDEX parent_number ON parent (number)",
                f"INSERT INTO child (number) VALUES ({MISSING_PARENT})",
                "INSERT OR ROLLBACK INTO parent (name) VALUES ('taken')",
                "INSERT OR FAIL INTO parent (name) VALUES ('new'), ('taken')",
            ]
        )
        return [self._node.command(sql("CREATE TABLE extra (x)"), *inserts, sql(ending))]

    def large_write(self) -> list[bytes]:
        return [self._node.command(*[Insert(CHILD, row) for row in self._rows(LARGE_ROWS)])]

    def small_write(self) -> list[bytes]:
        random = self._random
        table = random.choice([PARENT, CHILD, SINGLE])
        name = random.choice(["taken", random.randbytes(8).hex()])
        insert = BlindInsert(table, (1, 2), (name, 1), (0,), without_key=True)
        operations = random.choice(
            [
                [insert],
                [insert],
                [BlindInsert(SINGLE, (1,), (name,), (0,), ("unreadable",), without_key=True)],
                [insert, insert],
                [BlindUpdate(table, ((2,), (1000,)), ((1, name),))],
                [BlindDelete(PARENT, ((random.randint(1, 5),),))],
            ]
        )
        return [self._node.command(*operations)]

    def other(self) -> list[bytes]:
        table = self._random.choice(["parent", "child", "single"])
        return [self._node.wrap(self._random.choice([Subscribe(table, ""), KeyLease(table, 3)]))]


LATE_FAILURES = (
    Workload.bad_foreign_key,
    Workload.bad_staged_rows,
    Workload.failing_statement,
    Workload.failing_migration,
)
