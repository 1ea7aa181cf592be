"""Insert rows whose primary keys the applier assigns."""

from __future__ import annotations

from raftdjango.formats.entries import ApplyResultKind, BlindInsert, Table
from tests.raftdjango.node.applier.replica import Replica


def create(node: Replica, table: Table, *names: object) -> list[object]:
    """Insert rows without keys, and return the keys that the applier assigned."""
    rows = [BlindInsert(table, (1,), (name,), (0,), without_key=True) for name in names]
    result = node.apply(*rows)
    assert result.kind is ApplyResultKind.APPLIED, result
    return [key for (key,) in result.rows]
