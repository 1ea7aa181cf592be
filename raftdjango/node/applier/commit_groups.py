"""Splits a batch of entries into groups that can share one SQLite transaction.

Most entries can share a transaction because their apply results do not depend on COMMIT: SQLite's
own foreign key checks are off, and `foreign_key_checks.py` checks each entry as soon as it has been
executed. With eight writers, sharing increases the commit rate by about 18% compared with one
transaction per entry.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.entries import (
    Compare,
    InsertStaged,
    MalformedCommand,
    Restore,
    Statement,
    WriteSet,
    decode_command,
)
from raftdjango.formats.entries.packed import has_operation
from raftdjango.formats.system_tables.errors import EnvironmentFault

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.formats.entries import Body, Command
    from raftdjango.node.applier.log_entries import LogEntry


class CommitGroup(NamedTuple):
    """Consecutive entries that are committed together, each with its decoded command."""

    entries: list[tuple[LogEntry, Command | None]]
    is_exclusive: bool = False
    """Whether the group is a single entry that runs in its own transaction on every node."""
    foreign_keys_on: bool = False
    """Whether SQLite's own foreign key checks are enabled, as required for SQL statements."""

    def through(self, index: int) -> CommitGroup:
        """Return the part of the group that ends with the entry at `index`."""
        return self._replace(entries=self.entries[: index - self.entries[0][0].index + 1])

    def is_migration(self) -> bool:
        """Return whether the group consists of a single write-set proposed by `migrate`."""
        command = self.entries[0][1] if self.is_exclusive else None
        return (
            command is not None and isinstance(command.body, WriteSet) and bool(command.body.fence)
        )

    def inserts_staged_rows(self) -> bool:
        """Return whether any entry in the group inserts rows that were staged earlier."""
        bodies = [command.body for _, command in self.entries if command is not None]
        return any(
            isinstance(body, WriteSet) and has_operation(body, InsertStaged) for body in bodies
        )


def commit_groups(entries: Sequence[LogEntry]) -> Iterator[CommitGroup]:
    """Decode the entries and yield them in groups, in log order.

    If an entry cannot be decoded, yield the preceding entries and raise `EnvironmentFault`.
    """
    pending_entries: list[tuple[LogEntry, Command | None]] = []
    for entry in entries:
        try:
            command = None if entry.command is None else decode_command(entry.command)
        except (MalformedCommand, MemoryError) as error:
            if pending_entries:
                yield CommitGroup(pending_entries)
            # These messages may be included in the reason of a `Reject` entry.
            reason = str(error) or "Memory has run out."
            raise EnvironmentFault(f"Entry {entry.index} cannot be applied: {reason}") from error
        if command is None or not _needs_own_transaction(command.body):
            pending_entries.append((entry, command))
            continue
        if pending_entries:
            yield CommitGroup(pending_entries)
            pending_entries = []
        yield _exclusive_group(entry, command)
    if pending_entries:
        yield CommitGroup(pending_entries)


def _needs_own_transaction(body: Body) -> bool:
    if type(body) is WriteSet:
        return body.foreign_keys_off or has_operation(body, Statement)
    return isinstance(body, Restore | Compare)


def _exclusive_group(entry: LogEntry, command: Command) -> CommitGroup:
    body = command.body
    foreign_keys_on = isinstance(body, WriteSet) and not body.foreign_keys_off
    return CommitGroup([(entry, command)], is_exclusive=True, foreign_keys_on=foreign_keys_on)
