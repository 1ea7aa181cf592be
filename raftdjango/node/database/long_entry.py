"""Notices when the applier has been busy with one entry for long, and says which entry that is."""

from __future__ import annotations

import logging
import time
from itertools import islice, pairwise
from typing import TYPE_CHECKING

from raftdjango.entries import Statement, WriteSet
from raftdjango.entries.packed import PackedOperations
from raftdjango.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.entries import Command
    from raftdjango.wire.status import LongEntryStatus

logger = logging.getLogger("raftdjango.node")

LONG_S = 3.0
PACKED_OPERATIONS_MAX = 1_000
"""The event loop decodes no more than so many operations of a packed entry."""
TOKENS_MAX = 10_000
"""The event loop reads no more than so many tokens of an entry's SQL for the names of its tables."""
_BEFORE_TABLE = frozenset({"TABLE", "INTO", "FROM", "UPDATE", "ON", "EXISTS"})


class LongEntry:
    """Samples the applier's progress on the event loop, which costs the applier nothing."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._index = 0
        self._since = 0.0
        self._tables: list[str] | None = None
        """The tables of the entry at `_index`, once that has taken long."""

    def check(self, index: int, command: Command | None) -> None:
        """Note the applier's entry, or 0. Log when an entry becomes long, and when it is over."""
        if index != self._index:
            if self._tables is not None:
                logger.info("Group %s has ended its work on entry %d", self._group, self._index)
            self._index, self._since, self._tables = index, time.monotonic(), None
        elif index and self._tables is None and time.monotonic() - self._since >= LONG_S:
            self._tables = tables_of(command)
            logger.info(
                "Group %s is still applying entry %d (tables: %s); later writes wait for it",
                self._group,
                index,
                ", ".join(self._tables) or "unknown",
            )

    @property
    def index(self) -> int:
        """The index of the entry that is taking long, or 0."""
        return 0 if self._tables is None else self._index

    def facts(self) -> LongEntryStatus | None:
        """Return the status of the entry that is taking long, or None if none is."""
        if self._tables is None:
            return None
        seconds = round(time.monotonic() - self._since)
        return {"index": self._index, "seconds": seconds, "tables": self._tables}


def tables_of(command: Command | None) -> list[str]:
    """Return the tables that an entry names, for people. Values are never among them."""
    if command is None or not isinstance(command.body, WriteSet):
        return []
    operations = command.body.operations
    names: set[str] = set()
    if isinstance(operations, PackedOperations):  # Decoding all of them would take seconds.
        names.update(table.name for table in operations.tables)
        operations = list(islice(operations, PACKED_OPERATIONS_MAX))
    names.update(each.table.name for each in operations if not isinstance(each, Statement))
    return sorted(
        names.union(_quoted_tables(each.sql for each in operations if isinstance(each, Statement)))
    )


def _quoted_tables(statements: Iterator[str]) -> Iterator[str]:
    """Yield the quoted names that stand where Django's SQL has tables."""
    tokens = islice((token for sql in statements for token in tokenize(sql)), TOKENS_MAX)
    for before, token in pairwise(tokens):
        if before.symbol in _BEFORE_TABLE and token.text.startswith('"'):
            yield token.unquoted
