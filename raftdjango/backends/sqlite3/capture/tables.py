"""Tables as write-sets mean them, read from the database's own catalogue."""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.exceptions import NotReplicable
from raftdjango.writeset import Table
from raftdjango.writeset.pinning import has_word

if TYPE_CHECKING:
    import sqlite3
_ACTION = re.compile(r"\bON\s+(UPDATE|DELETE)\b", re.IGNORECASE)
_DATE_FUNCTION = re.compile(r"django_(date|time_)\w+\(", re.IGNORECASE)
_ACTIONS_SQL = (
    "SELECT 1 FROM pragma_foreign_key_list(?)"
    " WHERE on_update != 'NO ACTION' OR on_delete != 'NO ACTION'"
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
    key_types: tuple[str, ...]
    """As declared, in capitals, in the order of the key."""
    select_sql: str
    """Selects a row by key, in storage classes."""
    has_actions: bool
    """Whether actions of foreign keys, or triggers, may change its rows amid a change of them."""
    unique: tuple[tuple[int, ...], ...] = ()
    """Its other unique constraints, by the columns' places; those of expressions or of some rows left out."""
    kept_unique: frozenset[int] = frozenset()
    """Places of all columns that can make a row break a unique constraint."""
    has_odd_unique: bool = False
    """Whether there are such of expressions or of some rows."""
    needs_executing: bool = False
    """Whether the worker has to execute its writes itself.  Appliers override a constraint's own ON CONFLICT,
    and all of them would stop at a time zone that is unknown, or an index that its new rules have made wrong."""
    numeric: frozenset[int] = frozenset()
    """Places of the columns in which SQLite makes numbers of texts that look like some."""
    real: frozenset[int] = frozenset()
    """Of these, the ones in which integers become floats, and not the other way round."""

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
    for row in connection.execute(f"PRAGMA main.table_xinfo({quote(name)})"):
        _, column, declared, _, _, rank, hidden = row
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
    unique, others = _unique(connection, name, columns)
    return TableSpec(
        table=table,
        autoincrement=has_word(sql, "autoincrement"),
        rowid_key=columns[lone] if lone is not None and types[lone] == "INTEGER" else None,
        key_types=tuple(types[position] for position in key),
        # Unary plus hides the declared type, or the driver's converters would change the values.
        select_sql="SELECT {} FROM main.{} WHERE {}".format(
            ", ".join(f"+{quote(column)}" for column in columns),
            quote(name),
            " AND ".join(f"{quote(columns[position])} = ?" for position in key),
        ),
        has_actions=_ACTION.search(sql) is not None or _changes_by_triggers(connection),
        unique=unique,
        kept_unique=frozenset(range(len(columns)) if others else chain(key, *unique)),
        has_odd_unique=others,
        needs_executing=has_word(sql, "conflict") or _reaches_date_functions(connection, name),
        numeric=frozenset(place for place, kind in enumerate(types) if _is_numeric(kind)),
        real=frozenset(place for place, kind in enumerate(types) if _is_real(kind)),
    )


def _is_numeric(declared: str) -> bool:
    """Whether a column declared so has affinity NUMERIC, INTEGER or REAL: https://sqlite.org/datatype3.html."""
    if "INT" in declared:
        return True
    # A STRICT table's ANY takes values as they are.
    others = ("CHAR", "CLOB", "TEXT", "BLOB")
    return declared not in {"", "ANY"} and not any(word in declared for word in others)


def _changes_by_triggers(connection: sqlite3.Connection) -> bool:
    found = connection.execute(
        "SELECT 1 FROM main.sqlite_master WHERE type = 'trigger' AND instr(sql, ?) LIMIT 1",
        (CONDITION,),
    )
    return bool(found.fetchall())


def _reaches_date_functions(connection: sqlite3.Connection, name: str) -> bool:
    """Whether the table calls one of Django's, or a table does that a foreign key's action may change."""
    found = connection.execute(
        "SELECT tbl_name, sql FROM main.sqlite_master WHERE sql LIKE '%django\\_%(%' ESCAPE '\\'"
    ).fetchall()
    calling = {table for table, sql in found if _DATE_FUNCTION.search(sql)}
    return name in calling or any(
        connection.execute(_ACTIONS_SQL, (table,)).fetchall() for table in calling
    )


def _is_real(declared: str) -> bool:
    """Whether a column declared so has affinity REAL."""
    is_it = any(word in declared for word in ("REAL", "FLOA", "DOUB"))
    return is_it and _is_numeric(declared) and "INT" not in declared


def _unique(
    connection: sqlite3.Connection, name: str, columns: list[str]
) -> tuple[tuple[tuple[int, ...], ...], bool]:
    """Constraints apart from the key, by the columns' places; and whether there are others, of expressions or
    of some rows.
    """
    found = []
    others = False
    for _, index, unique, origin, partial in connection.execute(
        f"PRAGMA main.index_list({quote(name)})"
    ).fetchall():
        if not unique or origin == "pk":
            continue
        rows = connection.execute(f"PRAGMA main.index_info({quote(index)})").fetchall()
        if partial or any(column not in columns for _, _, column in rows):
            others = True
        else:
            found.append(tuple(columns.index(column) for _, _, column in rows))
    return tuple(found), others
