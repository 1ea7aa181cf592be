"""Triggers of the project's own: what each does is done once, or by each node for itself.

What a trigger does to ordinary tables is captured like everything else and travels as rows.  The
applier must not do it again, so such a trigger is given a condition that is true in a worker's
transaction only: a row that the worker adds before it writes, and that is rolled back with the rest.

What is done to a full-text table cannot be captured.  A trigger that writes nothing else stays as it is
and fires again on every node, when the row arrives there that it is about.  So does one that only
checks rows: what holds on this machine may not hold at its place in the log.
"""

from __future__ import annotations

import re
import sqlite3
from dataclasses import dataclass
from itertools import islice, pairwise
from typing import TYPE_CHECKING

from raftdjango.exceptions import NotReplicable
from raftdjango.sql.pinning import DRAWN_FUNCTIONS, tokens, unpinnable
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables

if TYPE_CHECKING:
    from collections.abc import Iterable
    from collections.abc import Set as AbstractSet

    from raftdjango.backends.sqlite3.connection import LockedConnection


LEVEL = 2
"""Of the cluster, from which on all its nodes can apply writes of tables that have triggers or virtual ones."""
CONDITION = "EXISTS (SELECT 1 FROM raftdjango_lock WHERE name = 'worker')"
"""Part of the schema of databases: it has to stay as it is."""
MEET_CONDITION = (
    "INSERT OR IGNORE INTO main.raftdjango_lock (name, holder, until_ms) VALUES ('worker', x'', 0)"
)
END_CONDITION = "DELETE FROM main.raftdjango_lock WHERE name = 'worker'"

_ACTION = re.compile(r"\bON\s+(?:UPDATE|DELETE)\s+(?:CASCADE|SET)\b", re.IGNORECASE)
_QUOTE = re.compile("[\"'`]")
_VERBS = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "SELECT", "WITH"})
_UNDOES_MORE = frozenset({"ROLLBACK", "FAIL"})
"""What they leave of an entry, or undo beside it, would depend on what else a node applies with it."""


@dataclass(frozen=True, slots=True)
class ProjectTriggers:
    """The triggers of a database, and its virtual tables."""

    tables: frozenset[str] = frozenset()
    """Tables and views, in lower case, that have triggers."""
    conditional: bool = False
    """Whether some fire in workers' transactions only."""
    everywhere: frozenset[str] = frozenset()
    """Names of those that fire on every node."""
    filled: frozenset[str] = frozenset()
    """Tables, in lower case, into which conditional ones insert rows."""
    has_actions: bool = False
    """Whether foreign keys may change rows of other tables than a statement names."""
    replaces: bool = False
    """Whether some table says itself that rows in the way are deleted."""
    virtual: frozenset[str] = frozenset()
    uncaptured: frozenset[str] = frozenset()
    """These, the tables in which they keep their data, and views that INSTEAD OF lets be written."""
    names_shadow: re.Pattern[str] | None = None
    """Finds the name of a table that only a virtual one may write."""

    def may_fire(self, sql: str) -> bool:
        """Whether the write may reach a table that has triggers."""
        text = sql.lower()
        return any(self.has_actions or _QUOTE.split(name)[0] in text for name in self.tables)


def read_triggers(connection: sqlite3.Connection) -> ProjectTriggers:
    """The triggers of a database."""
    found = connection.execute(
        "SELECT name, tbl_name, sql FROM main.sqlite_master WHERE type = 'trigger'"
    ).fetchall()
    virtual = virtual_tables(connection)
    if not found and not virtual:
        return ProjectTriggers()
    declared = {
        str(name): (kind, str(sql))
        for kind, name, sql in connection.execute(
            "SELECT type, name, sql FROM main.sqlite_master WHERE type IN ('table', 'view')"
        ).fetchall()
    }
    conditional = [sql for _, _, sql in found if CONDITION in sql]
    tables = frozenset(table.lower() for _, table, _ in found)
    views = {name for name, (kind, _) in declared.items() if kind == "view"}
    shadows = shadow_tables(virtual).intersection(declared)
    return ProjectTriggers(
        tables=tables,
        conditional=bool(conditional),
        everywhere=frozenset(name for name, _, sql in found if CONDITION not in sql),
        filled=frozenset(table for sql in conditional for table in _Trigger(sql).inserted)
        - {name.lower() for name in virtual},
        has_actions=any(_ACTION.search(sql) for _, sql in declared.values()),
        replaces=any(replaces(sql) for _, sql in declared.values()),
        virtual=virtual,
        uncaptured=virtual | shadows | {name for name in views if name.lower() in tables},
        names_shadow=_any_of(shadows),
    )


def _any_of(names: Iterable[str]) -> re.Pattern[str] | None:
    alternatives = "|".join(map(re.escape, sorted(names)))
    return re.compile(rf"(?<!\w)(?:{alternatives})(?!\w)", re.IGNORECASE) if alternatives else None


def replaces(sql: str) -> bool:
    """Whether a write, trigger or table says that the rows in the way of another are deleted."""
    if "replace" not in sql.lower():
        return False
    words = ["", *(t.text.upper() if t.kind in {"word", "mark"} else "" for t in tokens(sql)), ""]
    return any(
        word == "REPLACE" and (behind == "INTO" or (before in {"OR", "CONFLICT"} and behind != "("))
        for before, word, behind in zip(words, words[1:], words[2:], strict=False)
    )


def watched_names(sql: str) -> set[str] | None:
    """The words of a trigger's `UPDATE OF`, in lower case; None unless updates fire it on every node."""
    return None if CONDITION in sql else _Trigger(sql).watched


def makes(sql: str) -> str:
    """`TRIGGER` or `VIRTUAL` (a table) if a statement makes one; otherwise nothing."""
    words = [token.text.upper() for token in islice(tokens(sql), 2)]
    return words[1] if words in (["CREATE", "TRIGGER"], ["CREATE", "VIRTUAL"]) else ""


def replicable(
    connection: LockedConnection, sql: str, virtual: AbstractSet[str] | None = None
) -> str:
    """The CREATE TRIGGER as it has to be executed; `NotReplicable` where none would do.

    `virtual`: tables of the database that it is for, where that is not the connection's own.
    """
    trigger = _Trigger(sql)
    found = virtual_tables(connection) if virtual is None else virtual
    virtual = {name.lower() for name in found}
    indexed = [name for name in trigger.written if name in virtual]
    ordinary = [name for name in trigger.written if name not in virtual]
    reason = trigger.differs(connection.made_by_user)
    if indexed and ordinary:
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" writes "{indexed[0]}", which every node does '
            f'for itself, and "{ordinary[0]}", whose rows are replicated. Make two triggers of it.'
        )
    if indexed and reason:
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" writes "{indexed[0]}" on every node, and '
            f"{reason}. Keep the value in a column, and have the trigger take it from there."
        )
    if indexed and trigger.is_of_view:
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" writes "{indexed[0]}" instead of a view, and no '
            "row would fire it on the nodes. Put it on the table behind the view."
        )
    if indexed or not (ordinary or reason):
        return sql
    if refused := unpinnable(sql, in_time_zone=True) or connection.only_here(sql):
        raise NotReplicable(f'Not replicable: the trigger "{trigger.name}": {refused}.')
    if replaces(sql):
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" replaces rows, and nothing would tell which '
            "ones were deleted for that. Use INSERT ... ON CONFLICT (...) DO UPDATE."
        )
    return trigger.with_condition()


def as_declared(sql: str) -> str:
    """The CREATE TRIGGER as the project had it, for a database that leaves the cluster."""
    return _Trigger(sql).without_condition() if CONDITION in sql else sql


class _Trigger:
    """A CREATE TRIGGER, read as far as is needed."""

    def __init__(self, sql: str) -> None:
        self._sql = sql
        self._tokens = list(tokens(sql))
        self._words = [each.text.upper() if each.kind == "word" else "" for each in self._tokens]
        self._begin = self._find_begin()

    def _find_begin(self) -> int:
        """The place of BEGIN, which may be a column's name as well."""
        for place, word in enumerate(self._words[:-1]):
            if word == "BEGIN" and self._words[place + 1] in _VERBS:
                return place
        return len(self._words)  # No trigger: SQLite will say so.

    @property
    def name(self) -> str:
        """As it stands there."""
        place = self._words.index("TRIGGER") + 1
        if self._words[place : place + 3] == ["IF", "NOT", "EXISTS"]:
            place += 3
        if self._text(place + 1) == ".":
            place += 2
        return self._text(place)

    def _text(self, place: int) -> str:
        return self._tokens[place].text if place < len(self._tokens) else ""

    @property
    def inserted(self) -> list[str]:
        """Tables that it inserts rows into, in lower case."""
        return [name for verb, name in self._targets() if verb == "INTO"]

    @property
    def written(self) -> list[str]:
        """Tables that it writes, in lower case."""
        return [name for _, name in self._targets()]

    def _targets(self) -> Iterable[tuple[str, str]]:
        for place in range(self._begin + 1, len(self._words) - 1):
            word, following = self._words[place], self._words[place + 1]
            if word == "INTO" or (word == "FROM" and self._words[place - 1] == "DELETE"):
                yield word, self._text(place + 1).lower()
            elif word == "UPDATE" and following != "SET":
                # UPDATE OR IGNORE t; the other UPDATE is that of ON CONFLICT.
                yield word, self._text(place + (3 if following == "OR" else 1)).lower()

    @property
    def _head(self) -> list[str]:
        return self._words[: self._words.index("ON")] if "ON" in self._words else []

    @property
    def is_of_view(self) -> bool:
        """Whether it fires instead of a write of a view."""
        return ("INSTEAD", "OF") in pairwise(self._head)

    @property
    def watched(self) -> set[str] | None:
        """The words between UPDATE and ON; None if another event fires it."""
        if "UPDATE" not in self._head:
            return None
        names = self._tokens[self._head.index("UPDATE") + 1 : len(self._head)]
        return {name.text.lower().replace('""', '"') for name in names}

    def differs(self, made_by_user: AbstractSet[str]) -> str | None:
        """Why it might do something else on another node."""
        if reason := unpinnable(self._sql):
            return reason
        for place, token in enumerate(self._tokens):
            name = token.text.lower()
            if self._words[place - 1] == "COLLATE" and name in made_by_user:
                return f"the collation {name} is not SQLite's own"
            if token.kind == "word" and name in {
                "current_timestamp",
                "current_date",
                "current_time",
            }:
                return f"{name} is another one there"
            if token.kind in {"word", "name"} and self._text(place + 1) == "(":
                if name in DRAWN_FUNCTIONS:
                    return f"{name}() may give something else there"
                if name in made_by_user:
                    return f"{name}() is not SQLite's own"
        if _UNDOES_MORE.intersection(self._words):
            return "what it undoes beside its own statement would differ there"
        return None

    def with_condition(self) -> str:
        """The statement, so that the trigger fires in workers' transactions only."""
        begin = self._start(self._begin)
        place = self._words.index("ON") + 2
        if self._text(place) == ".":
            place += 2
        if self._words[place : place + 3] == ["FOR", "EACH", "ROW"]:
            place += 3
        if place < len(self._words) and self._words[place] == "WHEN":
            when = self._start(place) + len("WHEN")
            # On a line of its own: the condition may end in a comment.
            own = f"{self._sql[when:begin]}\n)"
            return f"{self._sql[:when]} {CONDITION} AND ({own} {self._sql[begin:]}"
        return f"{self._sql[:begin]}WHEN {CONDITION} {self._sql[begin:]}"

    def without_condition(self) -> str:
        """The inverse of `with_condition`."""
        begin = self._start(self._begin)
        head, _, own = self._sql[:begin].partition(f" {CONDITION} ")
        if own:
            # The line's end stays: it may end a comment.
            own = own.removeprefix("AND (").removesuffix(") ")
            return f"{head}{own}{self._sql[begin:]}"
        return f"{head.removesuffix('WHEN')}{self._sql[begin:]}"

    def _start(self, place: int) -> int:
        return self._tokens[place].start if place < len(self._tokens) else len(self._sql)
