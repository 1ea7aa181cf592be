"""Selects the few changes that an operator is most likely to be looking for.

A time range can contain any number of transactions, and the operator is usually looking for a
transaction that destroyed data. Changes are therefore ranked by the number of rows that they
deleted or overwrote. A series of small transactions from one process is merged into a single change
first, so that a loop that deletes one row at a time ranks as high as a bulk deletion.
"""

from __future__ import annotations

import heapq
from itertools import product
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.history.counting import TableCount
from raftdjango.ops.history.terms import BOOKKEEPING_TABLES, TERMS_BY_TABLE
from raftdjango.sql.schema import fold_case

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping

    from raftdjango.ops.history.reading import Change
    from raftdjango.ops.history.terms import Term

SERIES_ROW_THRESHOLD = 100
"""Only transactions that change fewer than this many rows are merged into a series."""
SERIES_GAP_MS_MAX = 2000
"""Maximum interval between two transactions in the same series."""
NAMES_SHOWN_MAX = 10
"""Maximum number of files, tasks or shard keys that are listed by name for one change."""


class Summary(NamedTuple):
    """The result of `summarize()`."""

    changes: list[Change]
    """The highest-ranking changes, in log order."""
    transactions: int
    """Total number of transactions, including those omitted from `changes`."""
    bookkeeping_transactions: int
    """Number of transactions that only changed bookkeeping data and are not displayed."""
    requested_tables: Collection[str]
    """The tables that the operator specified with `--table`."""

    @property
    def most_destructive_change(self) -> Change | None:
        """The change that deleted or overwrote the most rows, or None if no rows were lost."""
        worst = max(self.changes, key=_rank, default=None)
        return worst if worst and destroyed_row_count(worst) else None


def describe_change(
    change: Change, requested_tables: Collection[str]
) -> list[tuple[str, TableCount]]:
    """Return the lines to display for a change, as (label, count) pairs.

    Bookkeeping tables are included only if they are in `requested_tables`.
    """
    lines = []
    for table in sorted(change.tables):
        lines += _describe_table(change, table, requested_tables)
    if not lines and change.kind == "restore":
        return [("", TableCount())]
    return lines


def _describe_table(
    change: Change, table: str, requested_tables: Collection[str]
) -> list[tuple[str, TableCount]]:
    count = change.tables[table]
    if table in BOOKKEEPING_TABLES and table in requested_tables:
        return [(table, count)]
    named_counts = sorted(
        (name, row_count)
        for (row_table, name), row_count in change.counts_by_row_name.items()
        if row_table == table
    )
    if named_counts:
        return _describe_named_rows(TERMS_BY_TABLE[table], named_counts)
    if table in BOOKKEEPING_TABLES:
        return []
    if table not in TERMS_BY_TABLE:
        return [(table, count)]
    if count.rows:
        # For a restore, only the totals are known, not the names of the individual rows.
        return [(TERMS_BY_TABLE[table].plural, count._replace(schema=""))]
    return []


def _describe_named_rows(
    term: Term, named_counts: list[tuple[str, TableCount]]
) -> list[tuple[str, TableCount]]:
    """Return a line for each of the first `NAMES_SHOWN_MAX` names, and one line for the rest."""
    lines = [(f"{term.noun} {name}", count) for name, count in named_counts[:NAMES_SHOWN_MAX]]
    remainder = TableCount()
    for _, count in named_counts[NAMES_SHOWN_MAX:]:
        remainder = remainder.plus(count)
    if any(remainder):
        lines.append((f"more {term.plural}", remainder))
    return lines


def summarize(
    changes: Iterable[Change], limit: int, requested_tables: Collection[str] = ()
) -> Summary:
    """Merge series of small transactions, and keep the `limit` most destructive changes."""
    transactions = 0
    bookkeeping_transactions = 0

    def is_displayed(change: Change) -> bool:
        return bool(describe_change(change, requested_tables))

    def merge_and_count() -> Iterator[Change]:
        nonlocal transactions, bookkeeping_transactions
        for change in merge_series(changes):
            transactions += change.transactions
            if not is_displayed(change):
                bookkeeping_transactions += change.transactions
            yield change

    largest = heapq.nlargest(
        limit, merge_and_count(), key=lambda change: (is_displayed(change), _rank(change))
    )
    largest.sort(key=lambda change: change.index)
    return Summary(largest, transactions, bookkeeping_transactions, requested_tables)


def tables_to_restore(
    change: Change, parents: Mapping[str, set[str]], virtual_tables: Collection[str]
) -> list[str]:
    """Return the tables to pass to `restore --missing-rows` to undo a change's deletions.

    A table is omitted if the deletion can have cascaded to it from a returned table. Naming it
    would also restore the rows that other transactions have deleted from it since.
    """
    # `restore` rejects virtual tables. Triggers normally refill them from the restored rows.
    excluded = {*BOOKKEEPING_TABLES, *virtual_tables}
    tables = {
        fold_case(name): name
        for name, count in sorted(change.tables.items())
        if count.deleted and count.schema != "dropped" and name not in excluded
    }
    omitted = _descendants_of_roots(
        {name: (parents.get(name, set()) - {name}) & tables.keys() for name in tables}
    )
    return [name for folded_name, name in tables.items() if folded_name not in omitted]


def _descendants_of_roots(parents: Mapping[str, set[str]]) -> set[str]:
    """Return the tables that descend from a table without parents. A cycle may have no root."""
    roots = {name for name in parents if not parents[name]}
    reached = set(roots)
    while children := {name for name in parents if parents[name] & reached} - reached:
        reached |= children
    return reached - roots


def destroyed_row_count(change: Change) -> int:
    """Return the number of rows that a change has deleted or overwritten."""
    # Use the average number of updated rows per transaction, because long series of small updates
    # are normal on a busy site.
    total = change.total
    return total.deleted + total.updated // change.transactions


def _changed_row_count(change: Change) -> int:
    return sum(count.rows for count in change.tables.values())


def _rank(change: Change) -> tuple[int, bool, int, int, int]:
    total = change.total
    is_unusual = bool(total.schema) or change.kind == "restore"
    return (
        destroyed_row_count(change),
        is_unusual,
        total.inserted + total.updated,
        _changed_row_count(change),
        change.index,
    )


def merge_series(
    changes: Iterable[Change], parents: Mapping[str, set[str]] | None = None
) -> Iterator[Change]:
    """Merge each series of small, similar transactions from one process into a single change.

    The changes are not necessarily yielded in log order. If the `parents` of each table are given,
    deletions from unrelated tables form separate series.
    """
    open_series: dict[Hashable, Change] = {}  # The least recently updated series is first.
    for change in changes:
        yield from _pop_finished_series(open_series, change.time_ms)
        total = change.total
        if (
            change.kind != "write"
            or total.schema
            or _changed_row_count(change) >= SERIES_ROW_THRESHOLD
        ):
            yield change
            continue
        # All deletions by a process form one series, because the tables that a deletion affects
        # depend on whether the row has children.
        tables = None if total.deleted else frozenset(change.tables)
        key: Hashable = change.process, tables
        if total.deleted and parents is not None:
            key = _key_of_related_deletion(open_series, change, parents)
        series = open_series.pop(key, None)
        if series is None:
            series = change
        else:
            _extend_series(series, change)
        open_series[key] = series
    yield from open_series.values()


def _key_of_related_deletion(
    open_series: Mapping[Hashable, Change], change: Change, parents: Mapping[str, set[str]]
) -> Hashable:
    """Return the key of the series that a deletion continues, or a new key."""
    tables = _deleted_tables(change)
    for key, series in open_series.items():
        if series.process != change.process:
            continue
        for first, second in product(tables, _deleted_tables(series)):
            if first in {second, *parents.get(second, ())} or second in parents.get(first, ()):
                return key
    return change.index


def _deleted_tables(change: Change) -> set[str]:
    tables = {fold_case(name) for name, count in change.tables.items() if count.deleted}
    return tables - BOOKKEEPING_TABLES


def _pop_finished_series(open_series: dict[Hashable, Change], now_ms: int) -> Iterator[Change]:
    """Remove and yield every series that has been idle for longer than `SERIES_GAP_MS_MAX`."""
    while open_series:
        oldest_key = next(iter(open_series))
        if now_ms - open_series[oldest_key].last_time_ms <= SERIES_GAP_MS_MAX:
            return
        yield open_series.pop(oldest_key)


def _extend_series(series: Change, change: Change) -> None:
    for table, count in change.tables.items():
        series.tables[table] = series.tables.get(table, TableCount()).plus(count)
    for key, count in change.counts_by_row_name.items():
        series.counts_by_row_name[key] = series.counts_by_row_name.get(key, TableCount()).plus(
            count
        )
    series.restore_point = min(series.restore_point, change.restore_point)
    series.last_index = change.index
    series.last_time_ms = change.time_ms
    series.transactions += 1
