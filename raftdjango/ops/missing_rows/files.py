"""Says what bringing rows back means for uploaded files.

A row has only the name of its file. Once that file is deleted, the next upload may get the name.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.exceptions import SuspiciousFileOperation
from django.core.files.storage import FileSystemStorage
from django.db import Error, models
from django.utils.translation import gettext

from raftdjango.applier import open_database
from raftdjango.ops.missing_rows.deleted_rows import COMING
from raftdjango.ops.text.times import format_time
from raftdjango.sql.quoting import quote
from raftdjango.sql.schema import fold_case, has_table
from raftdjango.storage.backend import bucket_of
from raftdjango.storage.tables import FILE_TABLE, display_name

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.ops.missing_rows.deleted_rows import GoneRows
    from raftdjango.ops.missing_rows.plan import Plan

NAMES_MAX = 20
"""How many files are named where no data is at stake."""


def file_notes(plan: Plan, alias: str, moment_ms: int) -> Iterator[str]:
    """Yield sentences about the files that come back, and about those of the rows that do."""
    gone = plan.gone
    if FILE_TABLE in gone.compared:
        yield from _stored_files(gone)
    fields = list(_file_fields(gone))
    coming = [each for each in fields if each[0] in gone.compared and gone.count(each[0], COMING)]
    for table, field in coming:
        others = [each for each in fields if _place(each[1].storage) == _place(field.storage)]
        users = _new_users(gone, table, field.column, others)
        bucket, missing = bucket_of(field.storage), []
        for row, name in _rows(gone, table, field.column):
            saved_ms = _saved_ms(field.storage, name)
            if saved_ms is None:
                missing.append(name)
            if user := users.get(name):
                text = gettext("%(row)s will show the file %(name)s, which is now that of %(by)s.")
            elif saved_ms is not None and saved_ms > moment_ms:
                text = gettext("%(row)s will show the file %(name)s, which was saved anew %(by)s.")
                user = gettext("at %(time)s") % {"time": format_time(saved_ms)}
            else:
                continue
            advice = gettext("If that is somebody else's, change the row's %(field)s afterwards.")
            values = {"row": row, "name": name, "by": user, "field": field.name}
            yield f"{text} {advice}" % values
        if missing and not (bucket and bucket.database == alias and FILE_TABLE in gone.compared):
            text = gettext("%(table)s: these files of its rows are gone: %(names)s.")
            if bucket:
                text += " " + gettext(
                    "This shows how to bring them back: manage.py raftctl history --database "
                    "%(database)s --since %(time)s"
                )
            yield text % {
                "table": gone.now[table].name,
                "names": _some(missing),
                "database": bucket and bucket.database,
                "time": format_time(moment_ms).replace(" ", "T"),
            }


def databases_of_files(alias: str, backup: Path) -> list[str]:
    """Return the other databases that keep the files of a backup's `FileField`s."""
    with closing(open_database(backup, for_applier=False)) as connection:
        buckets = [
            bucket_of(field.storage)
            for model in apps.get_models()
            for field in model._meta.local_fields
            if isinstance(field, models.FileField) and has_table(connection, model._meta.db_table)
        ]
    return sorted({each.database for each in buckets if each} - {alias})


def _stored_files(gone: GoneRows) -> Iterator[str]:
    """Name the files of `ReplicatedStorage` that come back, and those that cannot."""
    coming = f"{gone.of(FILE_TABLE)} AS o WHERE {COMING}"
    taken = f"old.{FILE_TABLE} AS o JOIN main.{FILE_TABLE} AS n USING (bucket, name) WHERE n.sha256 != o.sha256"
    for rows, text in (
        (coming, gettext("These files come back: %(names)s.")),
        (
            taken,
            gettext(
                "Other files have these names now, and stay: %(names)s. To get an earlier one "
                "back, move the present one away, and run the command again."
            ),
        ),
    ):
        found = gone.connection.execute(f"SELECT o.bucket, o.name FROM {rows} ORDER BY 1, 2")
        if names := [display_name(*each) for each in found]:
            yield text % {"names": _some(names)}


def _some(names: list[str]) -> str:
    more = len(names) - NAMES_MAX
    rest = [gettext("and %(count)s more") % {"count": f"{more:,}"}] if more > 0 else []
    return ", ".join(names[:NAMES_MAX] + rest)


def _file_fields(gone: GoneRows) -> Iterator[tuple[str, Any]]:
    """Yield each `FileField` that the database has, with its table."""
    for model in apps.get_models():
        table = fold_case(model._meta.db_table)
        for field in model._meta.local_fields if table in gone.now else ():
            if isinstance(field, models.FileField) and field.column in gone.now[table].column_names:
                yield table, field


def _place(storage: Any) -> object:
    """Return what is equal for two storages in which a name may mean the same file."""
    if bucket := bucket_of(storage):
        return bucket.database, bucket.name
    return getattr(storage, "bucket_name", None), getattr(storage, "location", None)


def _coming_sql(gone: GoneRows, table: str) -> str:
    return (
        f"FROM {gone.of(table)} AS g JOIN main.{quote(table)} AS n"
        f" ON {gone.same_key(table, 'n', 'g')} WHERE {COMING}"
    )


def _rows(gone: GoneRows, table: str, column: str) -> Iterator[tuple[str, str]]:
    """Yield the rows that come back with a file, each with the name of that."""
    name = f"n.{quote(column)}"
    sql = f"SELECT {gone.key_text(table, 'n')}, {name} {_coming_sql(gone, table)} AND {name} != ''"
    for key, value in gone.connection.execute(sql):
        yield f"{gone.now[table].name} {key}", str(value)


def _new_users(
    gone: GoneRows, table: str, column: str, fields: list[tuple[str, Any]]
) -> dict[str, str]:
    """Return the rows that have taken over the files of the rows that come back, by file.

    A name that some row has kept all along, such as that of a default picture, is shared.
    """
    wanted = f"SELECT n.{quote(column)} {_coming_sql(gone, table)}"
    users, shared = {}, set()
    for other, field in fields:
        if not gone.now[other].key:
            continue
        name, has_kept = quote(field.column), "0"
        if other in gone.old and field.column in gone.common_columns(other):
            same = f"{gone.same_key(other, 'n', 'o')} AND o.{name} = n.{name}"
            has_kept = f"EXISTS (SELECT 1 FROM old.{quote(other)} AS o WHERE {same})"
        stayed = "1"
        if other in gone.compared:
            key = ", ".join(map(quote, gone.now[other].key_names))
            stayed = f"({key}) NOT IN (SELECT {key} FROM {gone.of(other)})"
        for key, file, is_shared in gone.connection.execute(
            f"SELECT {gone.key_text(other, 'n')}, {name}, {has_kept} FROM main.{quote(other)} AS n"
            f" WHERE {name} IN ({wanted}) AND {stayed}"
        ):
            users[file] = f"{gone.now[other].name} {key}"
            if is_shared or file == field.default:
                shared.add(file)
    return {file: user for file, user in users.items() if file not in shared}


def _saved_ms(storage: Any, name: str) -> int | None:
    """Return when a file was saved, None if it is gone, and 0 if that is not known."""
    if not (bucket_of(storage) or isinstance(storage, FileSystemStorage)):
        return 0  # It would take a request for each row.
    try:
        return int(storage.get_modified_time(name).timestamp() * 1000)
    except FileNotFoundError:
        return None
    except (OSError, Error, SuspiciousFileOperation):
        return 0
