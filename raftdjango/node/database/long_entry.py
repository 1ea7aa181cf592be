"""Detects and reports an entry that takes a long time to apply."""

from __future__ import annotations

import logging
import time
from itertools import islice, pairwise
from typing import TYPE_CHECKING

from raftdjango.formats.entries import Statement, WriteSet
from raftdjango.formats.entries.packed import PackedOperations
from raftdjango.formats.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.formats.entries import Command
    from raftdjango.formats.wire.status import LongEntryStatus

logger = logging.getLogger("raftdjango.node")

LONG_ENTRY_THRESHOLD_S = 3.0
"""Time after which an entry that is still being applied is reported as long-running."""
PACKED_OPERATIONS_MAX = 1_000
"""Maximum number of packed operations that the event loop decodes to find table names."""
TOKENS_MAX = 10_000
"""Maximum number of SQL tokens that the event loop scans to find table names."""
_KEYWORDS_BEFORE_TABLE = frozenset({"TABLE", "INTO", "FROM", "UPDATE", "ON", "EXISTS"})


class LongEntryMonitor:
    """Samples the applier's progress from the event loop, so the applier incurs no overhead."""

    def __init__(self, group: str) -> None:
        self._group = group
        self._index = 0
        self._first_seen_at = 0.0
        self._tables: list[str] | None = None
        """The tables that the current entry affects, or None if the entry is not long-running."""

    def check(self, index: int, command: Command | None) -> None:
        """Record the entry that is being applied. An `index` of 0 means that the applier is idle.

        Log a message when an entry becomes long-running and another when the applier moves on.
        """
        if index != self._index:
            if self._tables is not None:
                logger.info("Group %s has finished processing entry %d.", self._group, self._index)
            self._index = index
            self._first_seen_at = time.monotonic()
            self._tables = None
        elif (
            index
            and self._tables is None
            and time.monotonic() - self._first_seen_at >= LONG_ENTRY_THRESHOLD_S
        ):
            self._tables = table_names(command)
            logger.info(
                "Group %s is still applying entry %d (tables: %s). Later writes must wait until "
                "it finishes.",
                self._group,
                index,
                ", ".join(self._tables) or "unknown",
            )

    @property
    def index(self) -> int:
        """The index of the long-running entry, or 0 if there is none."""
        return 0 if self._tables is None else self._index

    def status(self) -> LongEntryStatus | None:
        """Return the status of the long-running entry, or None if there is none."""
        if self._tables is None:
            return None
        seconds = round(time.monotonic() - self._first_seen_at)
        return {"index": self._index, "seconds": seconds, "tables": self._tables}


def table_names(command: Command | None) -> list[str]:
    """Return the names of the tables that a command refers to, for display to an operator.

    The result never includes row values.
    """
    if command is None or not isinstance(command.body, WriteSet):
        return []
    operations = command.body.operations
    names: set[str] = set()
    if isinstance(operations, PackedOperations):
        names.update(table.name for table in operations.tables)
        # Decoding all operations of a large entry would take seconds.
        operations = list(islice(operations, PACKED_OPERATIONS_MAX))
    statements = []
    for operation in operations:
        if isinstance(operation, Statement):
            statements.append(operation.sql)
        else:
            names.add(operation.table.name)
    names.update(_quoted_table_names(statements))
    return sorted(names)


def _quoted_table_names(statements: Iterable[str]) -> Iterator[str]:
    """Yield each quoted identifier that appears where Django's SQL would have a table name."""
    tokens = islice((token for sql in statements for token in tokenize(sql)), TOKENS_MAX)
    for previous_token, token in pairwise(tokens):
        if previous_token.symbol in _KEYWORDS_BEFORE_TABLE and token.text.startswith('"'):
            yield token.unquoted
