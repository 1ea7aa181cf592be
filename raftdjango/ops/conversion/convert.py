"""The steps of a conversion. An inspection takes the same steps, but keeps no rows."""

from __future__ import annotations

import os
import secrets
import sqlite3
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from django import db

from raftdjango.ops.conversion.migrating import build_schema
from raftdjango.ops.conversion.report import Report, count_of, describe_differences, describe_error
from raftdjango.ops.conversion.rows import TableCopier
from raftdjango.ops.conversion.source import open_snapshot
from raftdjango.ops.conversion.tables import choose_tables, project_errors
from raftdjango.ops.conversion.target import create_target
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.scratch import locked_directory, remove_leftovers
from raftdjango.utils.files.temporary import configured_directory, is_usable, temporary_directory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.ops.conversion.source import Source
    from raftdjango.ops.conversion.tables import Table
    from raftdjango.ops.conversion.target import Target

    Say = Callable[[str], object]

ANNOUNCED_ROWS_MIN = 10_000
"""Smaller tables are copied too quickly to need a progress message."""
SQLITE_KEY_MAX = 2**63 - 1


def inspect_source(alias: str, say: Say = lambda message: None) -> Report:
    """Try every row on SQLite, and report what a copy would change.

    Only a copy finds all violations of unique constraints and foreign keys. Raise
    `OperationAborted` if the database cannot be reached.
    """
    # The project has no data disk yet, and /tmp may be in memory.
    parent = Path.cwd()
    if configured_directory() or not is_usable(parent):
        parent = temporary_directory()
    remove_leftovers(parent)
    with locked_directory(parent) as directory:
        path = directory / "trial.sqlite3"
        with _abort_on_error(alias, path):
            return _convert(alias, path, say, keep_rows=False)


def copy_to_sqlite(
    alias: str, path: Path, say: Say, *, review: Callable[[Report], None] | None = None
) -> Report:
    """Copy a database to a new SQLite file, which appears only when it is complete and verified.

    The caller is responsible for the user's consent to changed values. It can inspect the source
    first, or raise an exception from `review` to discard the copy. Raise `OperationAborted` if the
    database cannot be copied.
    """
    _check_destination(path)
    unsynced.remove_abandoned(path.parent)
    partial_path = path.with_name(f"{path.name}.{secrets.token_hex(4)}{unsynced.PARTIAL_SUFFIX}")
    with _abort_on_error(alias, path):
        try:
            report = _convert(alias, partial_path, say, keep_rows=True)
            if review:
                review(report)
            if report.errors:
                raise OperationAborted("\n".join(report.error_lines()))
            durable.sync_file(partial_path)
            durable.rename_exclusively(partial_path, path)
        finally:
            unsynced.remove(partial_path)
    say(f"Copied {count_of(report.row_count, 'row')} to {path}.")
    return report


def _check_destination(path: Path) -> None:
    if not path.parent.is_dir():
        raise OperationAborted(f"The directory {path.parent} does not exist. Create it first.")
    names = [str(path), f"{path}-journal"]
    # SQLite would apply a leftover journal to the new file. Apple's SQLite leaves an empty log.
    wal = path.with_name(f"{path.name}-wal")
    if wal.exists() and wal.stat().st_size:
        names.append(str(wal))
    for name in names:
        if os.path.lexists(name):
            raise OperationAborted(f"{name} already exists. Move it away, or choose another name.")


@contextmanager
def _abort_on_error(alias: str, path: Path) -> Iterator[None]:
    try:
        yield
    except db.Error as error:
        raise OperationAborted(
            f"The database {alias!r} could not be read ({describe_error(error)}). Check that it is "
            "running and that the settings give access to all its tables, and try again."
        ) from error
    except (OSError, sqlite3.Error) as error:
        raise OperationAborted(
            f"{path} could not be written ({describe_error(error)}). Fix the cause and try again. "
            "The source database is unchanged."
        ) from error


def _convert(alias: str, path: Path, say: Say, *, keep_rows: bool) -> Report:
    with open_snapshot(alias) as source:
        report = Report(errors=list(project_errors(source)))
        if report.errors:
            return report
        say("Creating the project's tables in SQLite...")
        try:
            schema = build_schema(alias)
        except OperationAborted as error:
            return Report(errors=[str(error)])
        with create_target(path, schema) as target:
            tables = choose_tables(source, target, report)
            report.differences[:0] = describe_differences(tables, source, target)
            counts = {table: source.count(table.source_name) for table in tables}
            with target.suspend_triggers():
                for table, count in counts.items():
                    if count >= ANNOUNCED_ROWS_MIN:
                        say(f"Reading {count:,} rows of {table.model._meta.label}...")
                    _reset(table, source, target, report)
                    TableCopier(table, source, target).run(report, keep_rows=keep_rows)
            if keep_rows and not report.errors:
                report.errors += _final_errors(counts, target)
    return report


def _reset(table: Table, source: Source, target: Target, report: Report) -> None:
    target.clear(table.target_name)
    key = table.model._meta.auto_field
    if key is None:
        return
    last_key = source.last_key(table.source_name, str(key.column))
    if last_key < SQLITE_KEY_MAX:
        target.set_last_key(table.target_name, last_key)
    else:
        quoted = source.connection.ops.quote_name(table.source_name)
        report.errors.append(
            f"{key}: the next auto-increment key is {last_key + 1}, but SQLite's largest key is "
            f"{SQLITE_KEY_MAX}. In the source database, renumber any rows with such large keys, "
            f"and then lower the counter. On MySQL, run: ALTER TABLE {quoted} AUTO_INCREMENT=1;"
        )


def _final_errors(source_counts: dict[Table, int], target: Target) -> Iterator[str]:
    for table, expected in source_counts.items():
        count = target.count(table.target_name)
        if count != expected:
            yield (
                f"The table {table.source_name} has {count_of(expected, 'row')}, but its copy has "
                f"{count:,}. Stop all writes to the source database, and check whether a trigger "
                "changes the table on SQLite."
            )
    yield from target.foreign_key_errors()
