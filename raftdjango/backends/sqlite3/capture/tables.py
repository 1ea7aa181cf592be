"""Tables as write-sets mean them, read from the database's own catalogue."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION, watched_names
from raftdjango.entries import Table
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.pinning import has_word

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterator, Mapping

_ACTION = re.compile(r"\bON\s+(UPDATE|DELETE)\b", re.IGNORECASE)
_TRIGGERS_SQL = (
    "SELECT sql, tbl_name = ? COLLATE NOCASE FROM main.sqlite_master WHERE type = 'trigger'"
)


def quote(name: str) -> str:
    """An identifier for SQL."""
    return '"' + name.replace('"', '""') + '"'


@dataclass(frozen=True, slots=True)
class TableSpec:
    """A table and what else capturing it needs to know."""

    table: Table
    autoincrement: bool
    """Whether `sqlite_sequence` keeps its keys."""
    rowid_key: str | None
    """Name of the INTEGER PRIMARY KEY column, whose keys SQLite may choose."""
    types: Mapping[str, str]
    """The declared type of each column, in capitals; generated columns are among them."""
    defaults: Mapping[str, str]
    """The SQL of the columns' defaults."""
    has_actions: bool
    """Whether actions of foreign keys, or triggers, may change its rows amid a change of them."""
    kept_unique: frozenset[int] = frozenset()
    """Places of all columns that can make a row break a unique constraint."""
    resolves_conflicts: bool = False
    """Whether a constraint may have its own ON CONFLICT, which the appliers override."""
    numeric: frozenset[int] = frozenset()
    """Places of the columns in which SQLite makes numbers of texts that look like some."""
    real: frozenset[int] = frozenset()
    """Of these, the ones in which integers become floats, and not the other way round."""
    amid_triggers: bool = False
    """Whether the database has triggers, on any table."""
    watched: frozenset[int] | None = None
    """If updates fire triggers on every node: the places of the columns that their `UPDATE OF` names."""

    @property
    def name(self) -> str:
        """The table's name."""
        return self.table.name


def read_spec(connection: sqlite3.Connection, name: str) -> TableSpec:
    """Read a table's spec; `NotReplicable` where its rows cannot travel."""
    found = connection.execute(
        "SELECT type, sql, name FROM main.sqlite_master WHERE name = ? COLLATE NOCASE"
        " AND type IN ('table', 'view')",
        (name,),
    ).fetchone()
    if found is None:
        raise NotReplicable(f'Not replicable: there is no table "{name}" in the database.')
    kind, sql, name = found  # As it was declared: names are compared without regard to case.
    if kind == "view":
        raise NotReplicable(f'Not replicable: "{name}" is a view; write the tables behind it.')
    if sql.lstrip()[:22].upper().split()[:2] == ["CREATE", "VIRTUAL"]:
        raise NotReplicable(
            f'Not replicable: "{name}" is a virtual table, whose rows do not travel.'
        )
    return _spec(connection, name, sql)


def _spec(connection: sqlite3.Connection, name: str, sql: str) -> TableSpec:
    columns: list[str] = []
    ranked: list[tuple[int, int]] = []
    types: list[str] = []
    described = connection.execute(f"PRAGMA main.table_xinfo({quote(name)})").fetchall()
    for _, column, declared, _, _, rank, hidden in described:
        if hidden:
            if rank:
                raise NotReplicable(
                    f'Not replicable: the primary key of "{name}" holds a generated column.'
                )
            continue
        if rank:
            ranked.append((rank, len(columns)))
        columns.append(column)
        types.append(declared.upper())
    if not ranked:
        raise NotReplicable(
            f'Not replicable: the table "{name}" has no primary key, so that its rows have no '
            "name that is the same on every node. Declare one."
        )
    key = tuple(position for _, position in sorted(ranked))
    table = Table(name, tuple(columns), key)
    lone = key[0] if len(key) == 1 else None
    triggers = connection.execute(_TRIGGERS_SQL, (name,)).fetchall()
    return TableSpec(
        table=table,
        autoincrement=has_word(sql, "autoincrement"),
        rowid_key=columns[lone] if lone is not None and types[lone] == "INTEGER" else None,
        types={column: declared.upper() for _, column, declared, *_ in described},
        defaults={row[1]: row[4] for row in described if row[4] is not None},
        has_actions=_ACTION.search(sql) is not None
        or any(CONDITION in text for text, _ in triggers),
        kept_unique=frozenset([*key, *_unique_places(connection, name, columns)]),
        resolves_conflicts=has_word(sql, "conflict"),
        numeric=frozenset(place for place, kind in enumerate(types) if _is_numeric(kind)),
        real=frozenset(place for place, kind in enumerate(types) if _is_real(kind)),
        amid_triggers=bool(triggers),
        watched=_watched([text for text, is_own in triggers if is_own], columns),
    )


def _is_numeric(declared: str) -> bool:
    """Whether a column declared so has affinity NUMERIC, INTEGER or REAL: https://sqlite.org/datatype3.html."""
    if "INT" in declared:
        return True
    # A STRICT table's ANY takes values as they are.
    others = ("CHAR", "CLOB", "TEXT", "BLOB")
    return declared not in {"", "ANY"} and not any(word in declared for word in others)


def _watched(triggers: list[str], columns: list[str]) -> frozenset[int] | None:
    lists = [names for names in map(watched_names, triggers) if names is not None]
    places = (at for names in lists for at, name in enumerate(columns) if name.lower() in names)
    return frozenset(places) if lists else None


def _is_real(declared: str) -> bool:
    """Whether a column declared so has affinity REAL."""
    is_it = any(word in declared for word in ("REAL", "FLOA", "DOUB"))
    return is_it and _is_numeric(declared) and "INT" not in declared


def _unique_places(connection: sqlite3.Connection, name: str, columns: list[str]) -> Iterator[int]:
    """The places of the columns in unique constraints; all, if one is of expressions or of some rows only."""
    for _, index, unique, _, partial in connection.execute(
        f"PRAGMA main.index_list({quote(name)})"
    ).fetchall():
        if unique:
            named = [
                row[2] for row in connection.execute(f"PRAGMA main.index_info({quote(index)})")
            ]
            is_plain = not partial and set(named) <= set(columns)
            yield from map(columns.index, named if is_plain else columns)
