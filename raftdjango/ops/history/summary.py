"""Keeps, of any number of transactions, the few that an operator is most likely to look for."""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.history.counting import TableCount
from raftdjango.ops.history.terms import BOOKKEEPING, TERMS
from raftdjango.sql.schema import fold_case

if TYPE_CHECKING:
    from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping

    from raftdjango.ops.history.reading import Change

SMALL_ROWS = 100
"""A transaction that changes fewer rows may share a line with those that its process made next."""
PAUSE_MS = 2000
"""A longer pause begins a new line."""
NAMES_MAX = 10
"""How many files, tasks or keys of one change are named."""


class Summary(NamedTuple):
    """The result of `summarize()`."""

    changes: list[Change]
    """The largest changes, in log order."""
    transactions: int
    """The number of all transactions, also of those that are left out."""
    bookkeeping: int
    """How many of them have nothing to tell."""
    asked: Collection[str]
    """The tables that the operator has named."""

    @property
    def suspect(self) -> Change | None:
        """The change that has deleted or overwritten the most rows, if any has."""
        worst = max(self.changes, key=_weight, default=None)
        return worst if worst and _harm(worst) else None


def told(change: Change, asked: Collection[str]) -> list[tuple[str, TableCount]]:
    """Return what a change has done, in the user's terms. Bookkeeping is told only if asked for."""
    lines = []
    for table, count in sorted(change.tables.items()):
        named = sorted((name, each) for (of, name), each in change.named.items() if of == table)
        if table in BOOKKEEPING and table in asked:
            lines.append((table, count))
        elif named:
            term, rest = TERMS[table], TableCount()
            lines += [(f"{term.noun} {name}", each) for name, each in named[:NAMES_MAX]]
            for _, each in named[NAMES_MAX:]:
                rest = rest.plus(each)
            lines += [(f"more {term.plural}", rest)] if any(rest) else []
        elif table in BOOKKEEPING:
            continue
        elif table not in TERMS:
            lines.append((table, count))
        elif any(count[:3]):  # A restore knows no names.
            lines.append((TERMS[table].plural, count._replace(schema="")))
    return lines or ([("", TableCount())] if change.kind == "restore" else [])


def summarize(changes: Iterable[Change], limit: int, asked: Collection[str] = ()) -> Summary:
    """Join what a loop has done, and keep the `limit` changes that have destroyed the most."""
    transactions = bookkeeping = 0

    def counted() -> Iterator[Change]:
        nonlocal transactions, bookkeeping
        for change in _joined(changes):
            transactions += change.transactions
            bookkeeping += 0 if told(change, asked) else change.transactions
            yield change

    largest = heapq.nlargest(
        limit, counted(), key=lambda change: (bool(told(change, asked)), _weight(change))
    )
    largest.sort(key=lambda change: change.index)
    return Summary(largest, transactions, bookkeeping, asked)


def deleted_first(change: Change, parents: Mapping[str, set[str]]) -> list[str]:
    """Return the tables that have lost rows, except those that may have followed a parent."""
    tables = {
        fold_case(name): name
        for name, count in sorted(change.tables.items())
        if count.deleted and count.schema != "dropped" and name not in BOOKKEEPING
    }
    first = [
        name
        for folded, name in tables.items()
        if (parents.get(folded, set()) - {folded}).isdisjoint(tables)
    ]
    return first or list(tables.values())


def _harm(change: Change) -> int:
    # Many small updates in a row are what a busy site does all day.
    total = change.total
    return total.deleted + total.updated // change.transactions


def _rows(change: Change) -> int:
    return sum(sum(count[:3]) for count in change.tables.values())


def _weight(change: Change) -> tuple[int, bool, int, int, int]:
    total = change.total
    is_rare = bool(total.schema) or change.kind == "restore"
    return _harm(change), is_rare, total.inserted + total.updated, _rows(change), change.index


def _joined(changes: Iterable[Change]) -> Iterator[Change]:
    """Yield the changes in any order, with a process' run of like, small ones as one."""
    runs: dict[Hashable, Change] = {}  # The run that has grown last comes last.
    for change in changes:
        while runs and change.time_ms - runs[oldest := next(iter(runs))].last_time_ms > PAUSE_MS:
            yield runs.pop(oldest)
        total = change.total
        if change.kind != "write" or total.schema or _rows(change) >= SMALL_ROWS:
            yield change
            continue
        # Deletions in a loop reach different tables, by whether a row has children.
        key = change.process, bool(total.deleted) or frozenset(change.tables)
        if (run := runs.pop(key, None)) is None:
            run = change
        else:
            for name, count in change.tables.items():
                run.tables[name] = run.tables.get(name, TableCount()).plus(count)
            for each, count in change.named.items():
                run.named[each] = run.named.get(each, TableCount()).plus(count)
            run.last_index, run.last_time_ms = change.index, change.time_ms
            run.transactions += 1
        runs[key] = run
    yield from runs.values()
