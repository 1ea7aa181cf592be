"""What belongs to one block of the application and is forgotten with it."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.transactions.script import Script

if TYPE_CHECKING:
    import sqlite3

    from raftdjango.backends.sqlite3.transactions.script import Statement
    from raftdjango.exceptions import TransactionConflict
    from raftdjango.writeset import Operation, Row, ValidatedRead


class State(Enum):
    """How far the local transaction has come."""

    IDLE = "no transaction"
    READING = "begun, without the write lock"
    WRITING = "has the write lock"


@dataclass(slots=True)
class Block:
    """An `atomic()` block, or a single statement outside of one."""

    script: Script = field(default_factory=Script)
    alone: Statement | None = None
    """The statement that is a block of its own; its code has been told nothing yet."""
    failure: sqlite3.IntegrityError | None = None
    """What `alone` is to raise once it is committed, or has come to nothing."""
    keeps_rows: bool = False
    """Whether `alone` has failed and has changed rows all the same."""
    savepoints: list[str] = field(default_factory=list)
    protected: list[ValidatedRead] = field(default_factory=list)
    """Rows read with `select_for_update()` before the first write."""
    schema_version: int = 0
    applied_index: int = 0
    """Of the view at which all answers hold."""
    foreign_keys_off: bool = False
    waiting: list[Operation] = field(default_factory=list)
    """Changes that have not been executed here: they are part of its commit."""
    waiting_tables: set[str] = field(default_factory=set)
    """Of which there are some; "" stands for any table."""
    waiting_values: set[tuple[str, tuple[int, ...], Row]] = field(default_factory=set)
    """By table and columns' places: unique values that they give, and keys of the rows that they change."""
    waiting_keys: dict[str, int] = field(default_factory=dict)
    """By table: the largest key that was leased for rows that wait."""
    rows_to_delete: str = ""
    """Of a DELETE that waits: a condition that names the rows it has found, if their keys are integers."""
    marks: list[int] = field(default_factory=list)
    """Of each savepoint: how many changes waited when it was opened."""
    statements: int = 0
    """Executed in it, savepoints not counted."""
    interrupted_after_s: float = 0.0
    """So long it had the write lock when that was taken away in the middle of its work."""
    schema_changed: bool = False
    """By statements of its own: others may not know its tables."""
    renewed: bool = False
    """It went on at a view that was asked for: "no such row" and "value taken" are true of the cluster."""
    has_read: bool = False
    wrote: bool = False
    """It may have changed rows in this run, though perhaps undone that."""
    has_written: bool = False
    """The same of any run."""
    competes: bool = False
    """No claims come: it runs side by side with others, and its commit tells which of them was first."""
    inserting: bool = False
    """The statement under way inserts rows."""
    appeared: dict[int, TransactionConflict] = field(default_factory=dict)
    """Steps whose query had found nothing and finds something now, for as long as it is not clear whether
    the statement under way runs into that.  They outlast further replays, which look only for later changes."""
    failed: bool = False
    """Its code was told of a constraint that failed, and went on."""
    keys_chosen: dict[str, int] = field(default_factory=dict)
    """By table: from which key on rows were given some without a lease."""
    keys: dict[str, range] = field(default_factory=dict)
    """By table: what is left of the keys that the node gave."""
    keys_leased: dict[str, int] = field(default_factory=dict)
    """By table: how many it was asked for last."""
    raw_keys: dict[str, range] = field(default_factory=dict)
    """By table: the block of keys that SQLite's own sequence was raised to last."""
    raw_keys_used: dict[str, list[range]] = field(default_factory=dict)
    """By table: all such blocks of keys in this run, in order."""
    raw_keys_known: dict[str, list[range]] = field(default_factory=dict)
    """The same of the run before, as far as not used again: the block's code may know them."""

    def accept_appeared(self) -> None:
        """The statement under way has run into a row that was there all at once: its code knows now.

        So does `get_or_create()` on any database that lets a block see what others commit meanwhile.
        """
        for number in sorted(self.appeared, reverse=True):
            del self.script.steps[number]
        self.appeared.clear()

    def forget_waiting(self) -> None:
        """What waited is executed now, or never will be."""
        self.waiting.clear()
        self.waiting_tables.clear()
        self.waiting_values.clear()
        self.waiting_keys.clear()
        self.rows_to_delete = ""

    def begin_again(self) -> None:
        """Forget what the last run left behind."""
        self.has_written |= self.wrote
        self.wrote = self.schema_changed = False
        self.savepoints.clear()
        self.marks.clear()
        self.forget_waiting()
        self.protected.clear()
        self.raw_keys.clear()
        for table, blocks in self.raw_keys_used.items():
            self.raw_keys_known[table] = blocks + self.raw_keys_known.get(table, [])
        self.raw_keys_used.clear()
        if self.alone is not None:
            # Else the block's code knows them.
            self.keys_chosen.clear()
            self.raw_keys_known.clear()
