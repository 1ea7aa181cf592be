"""Reports how restoring rows affects uploaded files.

A `FileField` stores only the name of its file. After the file is deleted, a later upload can reuse
the name. A restored row would then expose someone else's file, so such a row is a conflict.
"""

from __future__ import annotations

import posixpath
from contextlib import closing
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.storage import FileSystemStorage
from django.db import Error, models
from django.utils.translation import gettext

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fold_case, has_table
from raftdjango.node.applier import open_database, open_for_editing
from raftdjango.ops.missing_rows.plan import ValueConflicts
from raftdjango.ops.missing_rows.scratch_tables import TO_RESTORE
from raftdjango.ops.text.times import format_time
from raftdjango.storage.backend import ReplicatedStorage, bucket_of
from raftdjango.storage.tables import FILE_TABLE, display_name
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from pathlib import Path

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.missing_rows.scratch_tables import MissingRows

NAMES_SHOWN_MAX = 20
"""Maximum number of file names in a list."""


class Upload(NamedTuple):
    """A file in a `ReplicatedStorage`."""

    bucket: str
    name: str


class _References(NamedTuple):
    """The file names that a plan writes to one `FileField`."""

    table_name: str
    field: Any
    names: Iterable[str]
    is_restored: Callable[[str], bool]
    """Returns whether the same plan restores a deleted file."""

    def deleted_names(self) -> list[str]:
        """Return the names of the files that neither exist nor are restored by the plan."""
        return [
            name
            for name in self.names
            if modification_time_ms(self.field.storage, name) is None and not self.is_restored(name)
        ]


def _references(plan: RowPlan, alias: str) -> Iterator[_References]:
    missing = plan.missing
    for table, field in _restored_file_fields(missing):
        yield _References(
            missing.current_tables[table].name,
            field,
            _restored_file_names(missing, table, field.column),
            partial(_restores_file, missing, alias, field.storage),
        )


def _restored_file_fields(missing: MissingRows) -> Iterator[tuple[str, Any]]:
    for table, field in _file_fields(missing.current_tables):
        if table in missing.scratch_names_by_table and missing.count(table, TO_RESTORE):
            yield table, field


def find_reused_names(missing: MissingRows, since_ms: int) -> Iterator[ValueConflicts]:
    """Yield the file names of the restored rows that may now refer to other files."""
    for table, field in _restored_file_fields(missing):
        owners, shared_names = _current_owners(missing, table, field)
        names = set(_restored_file_names(missing, table, field.column)) - shared_names
        reasons = _replaced_files(field, names, since_ms)
        message = gettext("The file name %(name)s now belongs to %(owner)s.")
        for name in names.intersection(owners):
            reasons[name] = message % {"name": name, "owner": owners[name]}
        yield ValueConflicts(table, field.column, reasons)


def _replaced_files(field: Any, names: set[str], since_ms: int) -> dict[str, str]:
    """Return a message for each file that was written after `since_ms`, keyed by its name."""
    message = gettext("The file %(name)s was replaced at %(time)s.")
    reasons = {}
    for name in names:
        modified_ms = modification_time_ms(field.storage, name) or 0
        if modified_ms > since_ms and name != field.default:
            reasons[name] = message % {"name": name, "time": format_time(modified_ms)}
    return reasons


def find_deleted_uploads(plan: RowPlan, alias: str) -> dict[str, set[Upload]]:
    """Return the uploads that the restored rows would be missing, by database."""
    uploads: dict[str, set[Upload]] = {}
    for references in _references(plan, alias):
        if bucket := bucket_of(references.field.storage):
            for name in references.deleted_names():
                upload = Upload(bucket.name, posixpath.normpath(name))
                uploads.setdefault(bucket.database, set()).add(upload)
    return uploads


def _restores_file(missing: MissingRows, alias: str, storage: Any, name: str) -> bool:
    """Return whether the plan for the database `alias` itself restores a deleted file."""
    bucket = bucket_of(storage)
    if not (bucket and bucket.database == alias and FILE_TABLE in missing.scratch_names_by_table):
        return False
    sql = f"SELECT 1 FROM main.{FILE_TABLE} WHERE bucket = ? AND name = ?"
    return bool(missing.connection.execute(sql, (bucket.name, posixpath.normpath(name))).fetchall())


def keep_only_uploads(backup: Path, uploads: set[Upload]) -> list[str]:
    """Remove all other files from a scratch copy. Return a note if any of the uploads is absent."""
    found = set()
    with open_for_editing(backup) as connection:
        if has_table(connection, FILE_TABLE):
            connection.create_function("is_wanted", 2, lambda *key: key in uploads)
            connection.execute(f"DELETE FROM {FILE_TABLE} WHERE NOT is_wanted(bucket, name)")
            found = set(connection.execute(f"SELECT bucket, name FROM {FILE_TABLE}"))
    if absent := [display_name(*upload) for upload in sorted(uploads - found)]:
        return [
            "These files cannot be restored, because they did not exist at that time: "
            f"{format_names(absent)}. To include them, choose another time or backup."
        ]
    return []


def file_notes(
    plan: RowPlan, alias: str, restore_point_ms: int, *, includes_uploads: bool
) -> Iterator[str]:
    """Yield messages about the restored files, and about the files that restored rows refer to."""
    if FILE_TABLE in plan.missing.scratch_names_by_table:
        yield from _replicated_storage_notes(plan.missing)
    for references in _references(plan, alias):
        bucket = bucket_of(references.field.storage)
        if not (bucket and includes_uploads) and (names := references.deleted_names()):
            database = bucket.database if bucket else None
            yield _deleted_files_note(references.table_name, names, database, restore_point_ms)


def find_file_storage_aliases(alias: str, backup: Path) -> list[str]:
    """Return the aliases of the other databases that store files for the backup's `FileField`s."""
    with closing(open_database(backup, for_applier=False)) as connection:
        buckets = [
            bucket_of(field.storage)
            for model in apps.get_models()
            for field in model._meta.local_fields
            if isinstance(field, models.FileField) and has_table(connection, model._meta.db_table)
        ]
    return sorted({bucket.database for bucket in buckets if bucket} - {alias})


def find_unreplicated_file_fields() -> list[str]:
    """Return the labels of the `FileField`s whose files are outside the databases."""
    return [
        f"{model._meta.label}.{field.name}"
        for model in apps.get_models()
        for field in model._meta.local_fields
        if isinstance(field, models.FileField) and not isinstance(field.storage, ReplicatedStorage)
    ]


def _deleted_files_note(
    table_name: str, names: list[str], database: str | None, restore_point_ms: int
) -> str:
    """Return a warning about deleted files.

    `database` is None unless the files were stored in a `ReplicatedStorage`.
    """
    message = gettext(
        "The rows restored to %(table)s refer to files that no longer exist: %(names)s."
    ) % {"table": table_name, "names": format_names(names)}
    if database is None:
        return message
    since = format_time(restore_point_ms).replace(" ", "T")
    search = command("history", "--database", database, "--since", since)
    return f"{message} To find the change that deleted them, which you can undo, run: {search}"


def _replicated_storage_notes(missing: MissingRows) -> Iterator[str]:
    """Yield messages that list which files in `ReplicatedStorage` can and cannot be restored."""

    def file_names(source: str) -> list[str]:
        rows = missing.connection.execute(f"SELECT o.bucket, o.name FROM {source} ORDER BY 1, 2")
        return [display_name(bucket, name) for bucket, name in rows]

    restored = file_names(f"{missing.scratch_table(FILE_TABLE)} AS o WHERE {TO_RESTORE}")
    if restored:
        yield gettext("The following files will be restored: %(names)s.") % {
            "names": format_names(restored)
        }
    replaced = file_names(
        f"old.{FILE_TABLE} AS o JOIN main.{FILE_TABLE} AS n USING (bucket, name)"
        " WHERE n.sha256 != o.sha256"
    )
    if replaced:
        yield gettext(
            "The following files will not be restored, because their names are now used by other "
            "files: %(names)s. To restore an earlier file, move the current file with that name "
            "elsewhere and run the command again."
        ) % {"names": format_names(replaced)}


def format_names(names: list[str]) -> str:
    """Return a list of file names, shortened if it is long."""
    items = names[:NAMES_SHOWN_MAX]
    if len(names) > NAMES_SHOWN_MAX:
        items.append(gettext("and %(count)s more") % {"count": f"{len(names) - NAMES_SHOWN_MAX:,}"})
    return ", ".join(items)


def _file_fields(tables: Mapping[str, TableDefinition]) -> Iterator[tuple[str, Any]]:
    """Yield a (table, field) pair for each `FileField` that has a column in these tables."""
    for model in apps.get_models():
        table = fold_case(model._meta.db_table)
        if table not in tables:
            continue
        columns = tables[table].column_names
        for field in model._meta.local_fields:
            if isinstance(field, models.FileField) and field.column in columns:
                yield table, field


def _storage_location(storage: Any) -> object:
    """Return a comparison key. Two storages with equal keys may share the same files."""
    if bucket := bucket_of(storage):
        return bucket.database, bucket.name
    return getattr(storage, "bucket_name", None), getattr(storage, "location", None)


def _restored_rows_sql(missing: MissingRows, table: str) -> str:
    return (
        f"FROM {missing.scratch_table(table)} AS g JOIN main.{quote(table)} AS n"
        f" ON {missing.same_key_sql(table, 'n', 'g')} WHERE {TO_RESTORE}"
    )


def _restored_file_names(missing: MissingRows, table: str, column: str) -> Iterator[str]:
    """Yield the file name of each restored row that has a file."""
    column_sql = f"n.{quote(column)}"
    sql = f"SELECT {column_sql} {_restored_rows_sql(missing, table)} AND {column_sql} != ''"
    for (name,) in missing.connection.execute(sql):
        yield str(name)


def _current_owners(
    missing: MissingRows, table: str, restored_field: Any
) -> tuple[dict[str, str], set[str]]:
    """Return the existing rows that have a restored row's file name, and the shared names.

    The rows are keyed by the file name. A file is considered shared if it is a field's default,
    such as a placeholder picture, or if an existing row referred to it in the earlier database too.
    """
    names_sql = f"SELECT n.{quote(restored_field.column)} {_restored_rows_sql(missing, table)}"
    location = _storage_location(restored_field.storage)
    owners = {}
    shared_names = set()
    for other_table, field in _file_fields(missing.current_tables):
        definition = missing.current_tables[other_table]
        if not definition.key or _storage_location(field.storage) != location:
            continue
        sql = _file_references_sql(missing, other_table, field.column, names_sql)
        for key, name, is_unchanged in missing.connection.execute(sql):
            owners[name] = f"{definition.name} {key}"
            if is_unchanged or name == field.default:
                shared_names.add(name)
    return owners, shared_names


def _file_references_sql(missing: MissingRows, table: str, column: str, names_sql: str) -> str:
    """Return a query for the existing rows that refer to any file selected by `names_sql`.

    The result columns are the row's key, the file name, and whether the row referred to the same
    file in the earlier database.
    """
    name = quote(column)
    is_unchanged = "0"
    if table in missing.old_tables and column in missing.common_columns(table):
        same_file = f"{missing.same_key_sql(table, 'n', 'o')} AND o.{name} = n.{name}"
        is_unchanged = f"EXISTS (SELECT 1 FROM old.{quote(table)} AS o WHERE {same_file})"
    is_not_missing_sql = "1"
    if table in missing.scratch_names_by_table:
        key = ", ".join(map(quote, missing.current_tables[table].key_names))
        is_not_missing_sql = f"({key}) NOT IN (SELECT {key} FROM {missing.scratch_table(table)})"
    return (
        f"SELECT {missing.key_text_sql(table, 'n')}, {name}, {is_unchanged}"
        f" FROM main.{quote(table)} AS n WHERE {name} IN ({names_sql}) AND {is_not_missing_sql}"
    )


def modification_time_ms(storage: Any, name: str) -> int | None:
    """Return a file's modification time.

    Return None if the file is missing, or 0 if the time is unknown.
    """
    if not (bucket_of(storage) or isinstance(storage, FileSystemStorage)):
        return 0  # A remote storage would need a network request for every row.
    try:
        return int(storage.get_modified_time(name).timestamp() * 1000)
    except FileNotFoundError:
        return None
    except (OSError, Error, SuspiciousFileOperation):
        return 0
