"""Counts the net effect of a change's commits on the tables of one database.

A row counts once, however often the change wrote it. For example, a row that was inserted and then
updated is an inserted row. That requires the rows' keys, which a write by condition does not have.
If such a write may have touched the same rows as another, the count is marked as an upper bound.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import TYPE_CHECKING

from raftdjango.formats.entries import decode_apply_result
from raftdjango.formats.entries.operations import BLIND_INSERT, INSERT, UPDATE
from raftdjango.formats.entries.rows import COLUMNS_MAX, iterate_rows, unpack_row
from raftdjango.ops.history.changes import TableCount
from raftdjango.ops.history.writes import Bound

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.formats.entries import entry_pb2 as pb
    from raftdjango.formats.sql.values import Row
    from raftdjango.ops.history.writes import Outline, Write

KEYS_MAX = 50_000
"""The number of keys to remember for one change. Any further rows count as if they had no keys."""
_NET_VERBS = {
    ("INSERT", "UPDATE"): "INSERT",
    ("INSERT", "DELETE"): "",
    ("DELETE", "INSERT"): "UPDATE",
}
"""The effect of two writes to a row, where it differs from that of the second write alone."""
_TEMPORARY = "created and dropped"
_NET_SCHEMAS = {
    ("created", "altered"): "created",
    ("created", "dropped"): _TEMPORARY,
    ("dropped", "created"): "altered",
}
_SCHEMAS_BY_VERB = {"CREATE": "created", "ALTER": "altered", "DROP": "dropped"}


class _TableTally:
    def __init__(self) -> None:
        self.verbs_by_key: dict[Row, str] = {}
        self.keyless: Counter[str] = Counter()
        self.schema = ""
        self._has_live_rows = False
        self._may_be_fewer = False
        self._may_be_more = False

    def add(self, write: Write, keys: Sequence[Row] | None) -> None:
        verb = write.verb
        if keys is None:
            may_overlap = self._has_live_rows and write.rows > 0
            self.keyless[verb] += write.rows
        else:
            may_overlap = bool(self.keyless["INSERT"] or self.keyless["UPDATE"])
            for key in keys:
                earlier = self.verbs_by_key.get(key, "")
                self.verbs_by_key[key] = _NET_VERBS.get((earlier, verb), verb)
        self._has_live_rows |= verb != "DELETE" and write.rows > 0
        self._may_be_fewer |= write.bound is Bound.UPPER or (may_overlap and verb != "INSERT")
        self._may_be_more |= write.bound is Bound.LOWER

    def count(self) -> TableCount:
        rows = self.keyless + Counter(self.verbs_by_key.values())
        return TableCount(
            rows["INSERT"],
            rows["UPDATE"],
            rows["DELETE"],
            self.schema,
            may_be_fewer=self._may_be_fewer and any(map(rows.get, ("INSERT", "UPDATE", "DELETE"))),
            may_be_more=self._may_be_more,
        )


class Tally:
    """Accumulates commits, which must be added in log order."""

    def __init__(self, keys_max: float = KEYS_MAX) -> None:
        self._tables: defaultdict[str, _TableTally] = defaultdict(_TableTally)
        self._free_keys = keys_max

    def add(self, outline: Outline) -> None:
        """Add the writes of a commit."""
        returned_rows = iter(decode_apply_result(outline.entry.apply_result).rows)
        for write in outline.writes():
            if write.verb == "RENAME":
                self._rename(write.table, write.new_name)
            elif write.verb in _SCHEMAS_BY_VERB:
                self._change_schema(write.table, _SCHEMAS_BY_VERB[write.verb])
            else:
                self._add_rows(write, outline.header, returned_rows)

    def counts(self) -> dict[str, TableCount]:
        """Return the count of each table that has changed."""
        counts = {name: table.count() for name, table in self._tables.items()}
        return {
            name: count
            for name, count in counts.items()
            if any(count) and count.schema != _TEMPORARY
        }

    def verbs_by_key(self, table: str) -> Mapping[Row, str]:
        """Return the net effect on each known row: INSERT, UPDATE, DELETE, or "" for none."""
        return self._tables[table].verbs_by_key

    def _add_rows(self, write: Write, header: pb.WriteSet, returned_rows: Iterator[Row]) -> None:
        operation = write.operation
        returned: Row = ()
        if operation.returning or operation.returning_names:
            returned = next(returned_rows, ())
        keys = None
        if write.rows <= self._free_keys and not operation.sql:
            keys = _keys(write, header.tables[operation.table].key[:], returned)
        table = self._tables[write.table]
        self._free_keys += len(table.verbs_by_key)
        table.add(write, keys)
        self._free_keys -= len(table.verbs_by_key)

    def _change_schema(self, name: str, schema: str) -> None:
        table = self._tables[name]
        table.schema = _NET_SCHEMAS.get((table.schema, schema), schema)

    def _rename(self, name: str, new_name: str) -> None:
        table = self._tables.pop(name, None) or _TableTally()
        if table.schema == "created" and new_name in self._tables:
            # Django alters a table by dropping it and renaming a copy. The copied rows are not new.
            self._change_schema(new_name, "created")
        else:
            table.schema = table.schema or "altered"
            self._tables[new_name] = table


def _keys(write: Write, positions: Sequence[int], returned: Row) -> Sequence[Row] | None:
    """Return the primary keys of a write's rows, or None if the entry does not identify them."""
    operation = write.operation
    if operation.kind == INSERT:
        rows = iterate_rows(operation.new, COLUMNS_MAX)
        return [tuple([row[position] for position in positions]) for row in rows]
    if operation.kind == BLIND_INSERT:
        return _inserted_key(operation, positions, returned)
    if write.verb == "UPDATE" and not set(positions).isdisjoint(operation.columns):
        return None  # Later writes would use the row's new key.
    keys = list(iterate_rows(operation.key, COLUMNS_MAX))
    # If only some of a blind write's rows existed, the log does not say which.
    is_complete = operation.kind == UPDATE or len(set(keys)) == write.rows
    return keys if is_complete else None


def _inserted_key(
    operation: pb.Operation, positions: Sequence[int], returned: Row
) -> Sequence[Row] | None:
    values = dict(zip(operation.columns, unpack_row(operation.new), strict=True))
    values.update(zip(operation.returning, returned, strict=False))
    key = tuple(map(values.get, positions))
    return None if None in key else [key]
