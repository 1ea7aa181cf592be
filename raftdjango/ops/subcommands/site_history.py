"""`raftctl history --overview`, which produces the output of `raftdjango history`."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING, Any

from django.apps import apps

from raftdjango.archive import ArchiveError
from raftdjango.client.local_database import connect_read_only
from raftdjango.conf import database_path, get_settings, main_alias
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.history.overview import SiteHistory
from raftdjango.ops.history.summary import describe_change
from raftdjango.ops.missing_rows.plan import table_name
from raftdjango.ops.subcommands import backup_text
from raftdjango.ops.subcommands.formatting import format_table, shell_quote
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.times import format_time, local_time, parse_index
from raftdjango.sql.schema import fold_case, names
from raftdjango.storage.tables import FILE_TABLE
from raftdjango.wire.advice import site_command

if TYPE_CHECKING:
    from argparse import Namespace
    from collections.abc import Iterable, Iterator, Mapping

    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.history.overview import SiteChange

HEADINGS = ["database", "index", "time", "machine", "object", "inserted", "updated", "deleted", ""]


def show_site_history(
    dialog: Dialog, aliases: list[str], times: Mapping[str, str | None], options: Namespace
) -> None:
    """List the changes of several databases together, with a command to undo each deletion."""
    _check_request(aliases, times, options)
    tables = _resolve_tables(options.tables)
    history = SiteHistory(options.limit, tables)
    current_tables = {alias: _current_tables(alias) for alias in aliases}
    history.known_tables.update(*current_tables.values())
    # Replaying a database is slow. However, a dropped table could have been in any database.
    if tables and history.known_tables.issuperset(tables):
        aliases = [alias for alias in aliases if not current_tables[alias].isdisjoint(tables)]
    failures = _read(history, aliases, times, options.timeline, dialog)
    if history.windows:
        _check_tables_existed(history, tables)
        dialog.say("\n".join(_format(history)))
        dialog.report(_as_json(history))
    if failures:
        raise OperationAborted("\n".join(failures))


def _check_request(aliases: list[str], times: Mapping[str, str | None], options: Namespace) -> None:
    if not get_settings().archive:
        raise OperationAborted(
            "The site keeps no history, because RAFTDJANGO['ARCHIVE'] is not set. To list the "
            f"backups from which you can restore rows, run: {site_command('backups')}"
        )
    if options.archive:
        raise UsageError("--overview cannot be combined with --archive.")
    has_index = any(parse_index(time) is not None for time in times.values() if time)
    if len(aliases) > 1 and (has_index or options.timeline):
        raise UsageError(
            "Log indexes and timelines are specific to one database. Add --database with one of "
            f"these: {', '.join(aliases)}."
        )


def _resolve_tables(requested: Iterable[str]) -> dict[str, str]:
    """Map case-folded tables to the names that select them. A model's app label is optional."""
    tables = {}
    for name in requested:
        models = [model for model in apps.get_models() if model._meta.model_name == name.lower()]
        for table in [model._meta.db_table for model in models] or [table_name(name)]:
            tables[fold_case(table)] = name
    return tables


def _current_tables(alias: str) -> set[str]:
    try:
        with closing(connect_read_only(database_path(alias))) as connection:
            return set(map(fold_case, names(connection, "table")))
    except (sqlite3.Error, OSError):
        return set()


def _read(
    history: SiteHistory,
    aliases: list[str],
    times: Mapping[str, str | None],
    timeline: str,
    dialog: Dialog,
) -> list[str]:
    """Read as many databases as possible, and return the errors of the others."""
    aliases_by_error: dict[str, list[str]] = {}
    for alias in aliases:
        label = f"Reading the history of {alias}"
        dialog.begin(label)
        try:
            history.read(alias, timeline, times, dialog.step(label))
        except (OperationAborted, ArchiveError) as error:
            aliases_by_error.setdefault(str(error), []).append(alias)
    return [
        error if failed == aliases else f"The history of {', '.join(failed)} is not shown. {error}"
        for error, failed in aliases_by_error.items()
    ]


def _check_tables_existed(history: SiteHistory, tables: Mapping[str, str]) -> None:
    found = {name for table, name in tables.items() if table in history.known_tables}
    if unknown := set(tables.values()) - found:
        raise OperationAborted(
            f"No model or table called {min(unknown)} was found. Specify a model such as "
            "auth.User, or a table such as auth_user."
        )


def _label(table: str) -> str:
    """Return the label of a table's model, or the name of the table if it has no model."""
    for model in apps.get_models():
        if model._meta.db_table == table and not model._meta.proxy:
            return str(model._meta.label)
    return table


def _undo_command(item: SiteChange) -> str | None:
    if not item.deleted_from:
        return None
    words = ["restore", str(item.change.restore_point), "--missing-rows"]
    words += map(_label, item.deleted_from)
    if item.alias != main_alias():
        words += ["--database", item.alias]
    if item.timeline:
        words += ["--timeline", item.timeline]
    return site_command(" ".join(map(shell_quote, words)))


def _format(history: SiteHistory) -> Iterator[str]:
    window = next(iter(history.windows.values()))
    since, until = (format_time(ms - ms % 1000) for ms in (window.since_ms, window.until_ms))
    if history.changes:
        yield f"Changes from {since} to {until}:\n"
        yield from _format_changes(history)
        yield ""
    else:
        yield f"No changes were found from {since} to {until}. To look further back, use --since."
    if omitted := history.transactions - sum(item.change.transactions for item in history.changes):
        yield f"Transactions not shown: {omitted:,}. To see them, use --model, --since or --limit."
    yield from map(escape_unprintable, _notes(history))
    for problem in history.problems:
        yield f"Some entries were skipped. {escape_unprintable(problem)}"
    if any(item.deleted_from for item in history.changes):
        yield (
            "Each command shows a preview first. It restores the rows deleted from its models "
            "since then, with their related rows and uploads, and keeps all other later writes."
        )


def _format_changes(history: SiteHistory) -> Iterator[str]:
    rows = []
    advice_by_line = {}
    for item in history.changes:
        described = describe_change(item.change, history.tables)
        counts = [(_label(name), count) for name, count in described]
        alias = item.alias
        for row in backup_text.change_rows(item.change, counts, include_date=True):
            rows.append([alias, *row])
            alias = ""
        if command := _undo_command(item):
            purpose = "restore only files" if item.deleted_from == [FILE_TABLE] else "undo"
            advice_by_line[len(rows)] = f"    To {purpose}: {command}"
    table = format_table(HEADINGS, rows, right_aligned={"index", "inserted", "updated", "deleted"})
    for number, line in enumerate(table.split("\n")):
        yield line
        if number in advice_by_line:
            yield advice_by_line[number]


def _notes(history: SiteHistory) -> list[str]:
    # A line for each new or idle shard would bury the list.
    return [
        f"Database {alias}: {note}"
        for position, (alias, window) in enumerate(history.windows.items())
        for note in window.notes
        if position == 0 or note not in window.range_notes
    ]


def _as_json(history: SiteHistory) -> dict[str, Any]:
    window = next(iter(history.windows.values()))
    return {
        "since": local_time(window.since_ms).isoformat(),
        "until": local_time(window.until_ms).isoformat(),
        "transactions": history.transactions,
        "changes": [
            backup_text.change_json(item.change)
            | {"database": item.alias, "undo": _undo_command(item)}
            for item in history.changes
        ],
        "notes": _notes(history),
        "problems": history.problems,
    }
