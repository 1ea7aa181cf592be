"""The output of `history`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.conf import group_of
from raftdjango.formats.archive import open_archive
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import OWN_HISTORY, ChangeKind, CommitRange
from raftdjango.ops.history.naming import TableNames, describe_origin, user_names
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.tables import UNKNOWN, format_table
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.ops.timelines.local_cluster import own_timeline, writes_to
from raftdjango.ops.timelines.restore_points import now_ms
from raftdjango.storage.tables import FILE_TABLE
from raftdjango.utils.advice import follow_up_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.formats.archive import Timeline
    from raftdjango.ops.history.changes import Change, Source
    from raftdjango.ops.history.listing import Listing, Query

PHRASES_MAX = 4
"""The number of phrases such as "64 tickets updated" that the list shows for one change."""
FILES_MAX = 20
UNCERTAINTY = (
    'Where the log does not record which rows a statement has changed, the count says "up to" or '
    '"an unknown number". The preview of an undo has the exact rows.'
)


class _Printer:
    def __init__(self, changes: Sequence[Change], *, is_own: bool) -> None:
        """`is_own` is false if the changes are another cluster's, whose users and rows differ."""
        self._changes = changes
        self._is_own = is_own
        self._names = TableNames()
        self._never_undone = never_undone_tables()
        self._users = (
            user_names(change.origin.user for change in changes if change.origin) if is_own else {}
        )

    def _user(self, change: Change) -> str:
        key = change.origin.user if change.origin else ""
        return self._users.get(key, key)

    def _can_undo(self, change: Change) -> bool:
        has_rows = not self._never_undone.issuperset(map(fold_case, change.tables))
        return self._is_own and change.kind is ChangeKind.WRITE and has_rows

    def _uncertainty(self) -> Iterator[str]:
        counts = (count for change in self._changes for count in change.tables.values())
        if any(count.may_be_fewer or count.may_be_more for count in counts):
            yield UNCERTAINTY

    def _change_json(self, change: Change) -> dict[str, Any]:
        origin = change.origin
        return {
            "id": str(change.id),
            "database": change.id.alias,
            "index": change.id.index,
            "time": local_time(change.time_ms).isoformat(),
            "last_index": change.commits[change.id.alias][-1],
            "last_time": local_time(change.last_time_ms).isoformat(),
            "transactions": change.commit_count,
            "machine": change.machine or None,
            "kind": change.kind.value,
            "origin": describe_origin(change) or None,
            "origin_kind": origin.kind.name.lower() if origin else None,
            "user": self._user(change) or None,
            "tables": {name: count._asdict() for name, count in sorted(change.tables.items())},
            "named": [
                {"table": FILE_TABLE, "name": name, **count._asdict()}
                for name, count in sorted(change.files.items())
            ],
            "is_whole": change.is_whole,
            "undone_by": str(change.undone_by) if change.undone_by else None,
            "is_partly_undone": change.is_partly_undone,
            "undo": follow_up_command("undo", change.id) if self._can_undo(change) else None,
        }


class ListPrinter(_Printer):
    """Formats a list of changes as text or JSON."""

    def __init__(self, listing: Listing, query: Query) -> None:
        is_own = all(_is_own_timeline(*item, query.source) for item in listing.timelines.items())
        super().__init__(listing.changes, is_own=is_own)
        self._listing = listing
        self._query = query

    def lines(self) -> Iterator[str]:
        """Yield the lines of the text output, in which the latest change comes first."""
        listing = self._listing
        since, until = (format_time(ms - ms % 1000) for ms in (listing.since_ms, listing.until_ms))
        noun = "change" if listing.total == 1 else "changes"
        yield f"From {since} to {until}: {listing.total:,} {noun}."
        if self._changes:
            headings = ["id", "time", "user", "origin", "changes"]
            yield from ["", format_table(headings, list(map(self._row, self._changes))), ""]
        else:
            yield "No changes were found. To look further back, use --since."
        yield from self._omissions()
        yield from self._uncertainty()
        yield from map(escape_unprintable, listing.notes)
        for problem in listing.problems:
            yield f"Some entries were skipped. {escape_unprintable(problem)}"
        if self._changes and not self._is_own:
            yield "These changes are not in this site's current timeline, so they cannot be undone."
        elif any(map(self._can_undo, self._changes)):
            details = follow_up_command("history", "--change", "ID")
            yield f"To list the commits of a change, run: {details}"
            yield f"To undo a change, after a preview, run: {follow_up_command('undo', 'ID')}"

    def as_json(self) -> dict[str, Any]:
        """Return the JSON output, in which the oldest change comes first."""
        listing = self._listing
        timeline, *others = listing.timelines.values()
        return {
            "since": local_time(listing.since_ms).isoformat(),
            "until": local_time(listing.until_ms).isoformat(),
            **({} if others else {"timeline": timeline.name}),
            "total": listing.total,
            "transactions": listing.commits,
            "changes": list(map(self._change_json, reversed(self._changes))),
            "notes": listing.notes,
            "problems": listing.problems,
        }

    def _row(self, change: Change) -> list[str]:
        phrases = self._phrases(change)
        if len(phrases) > PHRASES_MAX:
            phrases[PHRASES_MAX - 1 :] = [f"and {len(phrases) - PHRASES_MAX + 1:,} more"]
        return [
            str(change.id),
            _short_time(change.time_ms),
            self._user(change) or UNKNOWN,
            describe_origin(change) or UNKNOWN,
            _summary(change, phrases),
        ]

    def _phrases(self, change: Change) -> list[str]:
        """Describe the whole change, which an undo takes back, but the requested tables first."""
        phrases = self._names.describe(change)
        if self._query.tables is None:
            return phrases
        return list(dict.fromkeys(self._names.describe(change, self._query.tables) + phrases))

    def _omissions(self) -> Iterator[str]:
        listing = self._listing
        if omitted := listing.total - len(self._changes):
            yield (
                f"These are the latest and the largest changes. To find one of the other "
                f"{omitted:,}, use --user, --origin, --model, --since or --limit."
            )
        if listing.hidden and self._query.tables is None:
            yield (
                "Changes that affect only logins, sessions, tasks, locks or the cache are hidden: "
                f"{listing.hidden:,}. To list them, name their model with --model."
            )


class ChangePrinter(_Printer):
    """Formats one change and its commits as text or JSON."""

    def __init__(self, change: Change, commits: Iterable[Change], source: Source) -> None:
        super().__init__([change], is_own=source == OWN_HISTORY)
        self._change = change
        self._commits = commits

    def lines(self) -> Iterator[str]:
        """Yield the lines of the text output."""
        change = self._change
        details = {
            "Change": str(change.id),
            "Time": format_time(change.time_ms),
            "User": self._user(change),
            "Origin": describe_origin(change),
            "Machine": change.machine,
            "Changes": _summary(change, self._names.describe(change)),
            "Files": _file_names(change),
        }
        for label, text in details.items():
            if text:
                yield f"{label + ':':9}{escape_unprintable(text)}"
        rows = [
            [
                str(commit.id),
                local_time(commit.time_ms).strftime("%Y-%m-%d %H:%M:%S"),
                _summary(commit, self._names.describe(commit), has_remarks=False),
            ]
            for commit in self._commits
        ]
        yield from ["", format_table(["commit", "time", "changes"], rows), ""]
        yield from self._uncertainty()
        if self._can_undo(change):
            yield from self._advice()

    def as_json(self) -> dict[str, Any]:
        """Return the JSON output."""
        commits = [
            {
                "id": str(commit.id),
                "time": local_time(commit.time_ms).isoformat(),
                "tables": {name: count._asdict() for name, count in sorted(commit.tables.items())},
            }
            for commit in self._commits
        ]
        return self._change_json(self._change) | {"commits": commits}

    def _advice(self) -> Iterator[str]:
        change = self._change
        indexes = change.commits[change.id.alias]
        if len(indexes) > 1:
            some = CommitRange(change.id.alias, *indexes[-2:])
            example = follow_up_command("undo", "--commits", some)
            yield f"To undo only some commits, give their range, for example: {example}"
        yield f"To undo the change, after a preview, run: {follow_up_command('undo', change.id)}"


def _is_own_timeline(alias: str, timeline: Timeline, source: Source) -> bool:
    """Return whether the ids in a timeline are those that `undo` looks up."""
    archive = open_archive(group_of(alias), source.archive)
    if not writes_to(archive):
        return False
    if len(archive.timeline_names()) == 1 and not source.timeline:
        return True
    try:
        own = own_timeline(alias, archive)
    except OperationAborted:
        return False
    return own is not None and own.name == timeline.name


def _summary(change: Change, phrases: list[str], *, has_remarks: bool = True) -> str:
    text = ", ".join(phrases) or "no lasting effect"
    remarks = list(_remarks(change)) if has_remarks else []
    return f"{text} ({'; '.join(remarks)})" if remarks else text


def _remarks(change: Change) -> Iterator[str]:
    if change.kind is ChangeKind.MIGRATION:
        yield "migration"
    if change.last_time_ms - change.time_ms >= 60_000:
        yield f"until {_short_time(change.last_time_ms)}"
    if not change.is_whole:
        yield "may have more commits"
    if change.undone_by:
        yield f"{'partly undone' if change.is_partly_undone else 'undone'} by {change.undone_by}"


def _file_names(change: Change) -> str:
    names = sorted(change.files)
    if len(names) > FILES_MAX:
        names[FILES_MAX:] = [f"and {len(names) - FILES_MAX:,} more"]
    return ", ".join(names)


def _short_time(time_ms: int) -> str:
    time = local_time(time_ms)
    is_today = time.date() == local_time(now_ms()).date()
    return time.strftime("%H:%M" if is_today else "%Y-%m-%d %H:%M")
