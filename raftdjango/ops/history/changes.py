"""The types that describe a change: everything that one request, task or process has written."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.conf import main_alias, replicated_aliases
from raftdjango.ops.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from raftdjango.formats.entries.origins import Origin

_RANGE_PATTERN = re.compile(r"(?:(.+):)?([1-9][0-9]{0,17})(?:-([1-9][0-9]{0,17}))?")
PARTIAL_PREFIX = "part of "
"""Begins the origin name of an undo that leaves some rows. Don't reword it: the log stores it."""
UNFINISHED_SUFFIX = ", ..."
"""Ends the origin name in each commit of an undo except the last. The log stores this too."""


class ChangeId(NamedTuple):
    """A commit, which also identifies the change that it belongs to."""

    alias: str
    index: int  # type: ignore[assignment]

    def __str__(self) -> str:
        return str(self.index) if self.alias == main_alias() else f"{self.alias}:{self.index}"

    @classmethod
    def parse(cls, text: str) -> ChangeId:
        """Parse an id such as `396` or `files:310`, or raise `UsageError`."""
        match = _RANGE_PATTERN.fullmatch(text)
        if not match or match[3]:
            raise UsageError(
                gettext(
                    "%(text)r is not the id of a change. Use an id from the history, such as 396 "
                    "or files:310."
                )
                % {"text": text}
            )
        return cls(_parse_alias(match[1]), int(match[2]))


class CommitRange(NamedTuple):
    """The first and the last log index of some commits in one database."""

    alias: str
    first: int
    last: int

    def __str__(self) -> str:
        start = str(ChangeId(self.alias, self.first))
        return start if self.first == self.last else f"{start}-{self.last}"

    @classmethod
    def parse(cls, text: str) -> CommitRange:
        """Parse a range such as `27`, `27-40` or `files:27-40`, or raise `UsageError`."""
        match = _RANGE_PATTERN.fullmatch(text)
        if not match or int(match[2]) > int(match[3] or match[2]):
            raise UsageError(
                gettext(
                    "%(text)r is not a range of commits. Use a commit such as 27, or the first and "
                    "the last commit, such as 27-40 or files:27-40."
                )
                % {"text": text}
            )
        return cls(_parse_alias(match[1]), int(match[2]), int(match[3] or match[2]))


def _parse_alias(alias: str | None) -> str:
    if alias is None:
        return main_alias()
    if alias not in replicated_aliases():
        raise UsageError(
            gettext("There is no replicated database %(alias)r. Use one of these: %(aliases)s.")
            % {"alias": alias, "aliases": ", ".join(replicated_aliases())}
        )
    return alias


class ChangeKind(StrEnum):
    """How a change was made. The values appear in `history --json`."""

    WRITE = "write"
    MIGRATION = "migration"
    RESTORE = "restore"


class TableCount(NamedTuple):
    """The net effect of a change on one table. The field names are keys in `history --json`."""

    inserted: int = 0
    updated: int = 0
    deleted: int = 0
    schema: str = ""
    """The schema change: "created", "altered", "dropped", or "" if there was none."""
    may_be_fewer: bool = False
    """Whether a row may be counted twice, or may not have existed."""
    may_be_more: bool = False
    """Whether SQL statements have changed rows that the log does not count."""

    @property
    def rows(self) -> int:
        """The number of rows that were inserted, updated or deleted."""
        return self.inserted + self.updated + self.deleted

    def plus(self, other: TableCount) -> TableCount:
        """Return the sum of two counts, for example of the same table in two shards."""
        return TableCount(
            self.inserted + other.inserted,
            self.updated + other.updated,
            self.deleted + other.deleted,
            other.schema or self.schema,
            self.may_be_fewer or other.may_be_fewer,
            self.may_be_more or other.may_be_more,
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Change:
    """The commits of one origin in all databases, or a selection of them."""

    id: ChangeId
    """The first commit. If several databases have commits, the main database takes precedence."""
    origin_id: bytes
    origin: Origin | None
    """The origin, with the user of the last commit that has one. None before release 0.10."""
    time_ms: int
    last_time_ms: int
    machine: str
    """The name of the machine that made the change, or "" if it is unknown."""
    kind: ChangeKind
    commits: Mapping[str, Sequence[int]]
    """The log indexes of the applied commits in ascending order, by alias."""
    counts: Mapping[str, Mapping[str, TableCount]]
    """The counts by alias and table, including the tables that are never undone."""
    files: Mapping[str, TableCount] = field(default_factory=dict)
    """What happened to each uploaded file, by its name."""
    is_whole: bool = True
    """False if the origin may have other commits, which were not selected or not read."""
    undone_by: ChangeId | None = None
    """The latest undo of this change that has not been undone itself."""
    is_partly_undone: bool = False
    """Whether the undo in `undone_by` has left some of the change."""

    @property
    def commit_count(self) -> int:
        """The number of commits in all databases."""
        return sum(map(len, self.commits.values()))

    @property
    def tables(self) -> dict[str, TableCount]:
        """The counts by table, summed over the databases."""
        totals: dict[str, TableCount] = {}
        for counts in self.counts.values():
            for table, count in counts.items():
                totals[table] = totals.get(table, TableCount()).plus(count)
        return totals


class Source(NamedTuple):
    """Where to read the history. The default is the site's own timeline in its own archive."""

    archive: str | None = None
    timeline: str = ""


OWN_HISTORY = Source()


def undo_name(
    changes: Iterable[Change], *, is_partial: bool = False, is_finished: bool = True
) -> str:
    """Return the origin name for an undo, from which the history tells what it has taken back.

    Pass `is_partial` if the undo is limited to some models, or skips conflicts. Pass
    `is_finished=False` for a commit that is not its last.
    """
    changes = list(changes)
    ids = ", ".join(str(change.id) for change in changes)
    if not is_finished:
        ids += UNFINISHED_SUFFIX
    if is_partial or any(change.origin and not change.is_whole for change in changes):
        return PARTIAL_PREFIX + ids
    return ids
