"""Checks that every row of the restored site has its uploaded file, and repairs what it can.

A row and its file are written in separate transactions, and usually in separate databases. Each
database can therefore be restored correctly while rows are left without their files.
"""

from __future__ import annotations

import sqlite3
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from django.apps import apps
from django.core.exceptions import SuspiciousFileOperation
from django.db import models

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import backed_up_aliases, database_path
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names, read_table
from raftdjango.node.applier.database import register_functions
from raftdjango.ops.missing_rows.files import Upload
from raftdjango.ops.restore.nearby_uploads import UploadSearch
from raftdjango.storage.backend import bucket_of
from raftdjango.storage.bucket import normalize_name
from raftdjango.storage.tables import FILE_TABLE, display_name

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping
    from pathlib import Path

    from raftdjango.ops.restore.listener import SourceListener
    from raftdjango.ops.restore.nearby_uploads import Opener
    from raftdjango.ops.restore.source import Origin

    Key = tuple[str, Upload]


class MissingUpload(NamedTuple):
    """A file that rows refer to, but that its database does not contain."""

    alias: str
    """The database of the file's storage."""
    upload: Upload
    field: str
    rows_alias: str
    rows: int

    @property
    def key(self) -> Key:
        """What identifies the file, which several fields may refer to."""
        return self.alias, self.upload

    @property
    def name(self) -> str:
        """The file's name for messages."""
        return display_name(*self.upload)


@dataclass(frozen=True)
class UploadReport:
    """The uploads that the backup or the restore point does not contain."""

    fetched: list[MissingUpload] = field(default_factory=list)
    """The files that were found elsewhere, and have been added to the prepared databases."""
    missing: list[MissingUpload] = field(default_factory=list)
    """The files that will be missing after the restore. Those that are missing today come last."""
    errors: list[str] = field(default_factory=list)
    """The reasons why the check or the search is incomplete."""

    def as_json(self) -> dict[str, Any]:
        """Return the value of the key `uploads` in the output of `raftctl restore --json`."""
        return {
            group: [{"name": item.name, "field": item.field, "rows": item.rows} for item in items]
            for group, items in {"fetched": self.fetched, "missing": self.missing}.items()
        }


def check_uploads(
    prepared: Mapping[str, Path],
    origins: Mapping[str, Origin],
    listener: SourceListener,
    *,
    has_current_data: bool,
) -> UploadReport:
    """Add the missing uploads to the prepared files, as far as they can be found.

    Any other database counts with its current data, if the site has any.
    """
    current = _current_databases() if has_current_data else {}
    errors: list[str] = []
    site = current | dict(prepared)
    missing = list(_find_missing(site, prepared.keys(), errors))
    if not missing:
        return UploadReport(errors=errors)
    # A file that is missing today too may have been erased on purpose, so it is not brought back.
    missing_today = {item.key for item in _find_missing(current, current, [])}
    wanted = {item.key for item in missing} - missing_today
    search = UploadSearch(origins, current, partial(_find_owned, missing, site), listener)
    found = set()
    for alias in origins:
        found |= _fetch(search, wanted, alias, prepared[alias])
    missing.sort(key=lambda item: (item.key in missing_today, item))
    return UploadReport(
        fetched=[item for item in missing if item.key in found],
        missing=[item for item in missing if item.key not in found],
        errors=errors + search.errors,
    )


def _fetch(search: UploadSearch, wanted: set[Key], alias: str, path: Path) -> set[Key]:
    uploads = {upload for upload_alias, upload in wanted if upload_alias == alias}
    if not uploads:
        return set()
    return {(alias, upload) for upload in search.fetch(alias, uploads, path)}


def _find_owned(
    missing: list[MissingUpload], site: Mapping[str, Path], open_neighbor: Opener
) -> set[Upload]:
    """Return the missing uploads to which the same row refers in another state of the site."""
    uploads_by_field = defaultdict(set)
    for item in missing:
        uploads_by_field[item.field, item.rows_alias].add(item.upload)
    fields = _file_fields()
    owned = set()
    for (label, alias), uploads in uploads_by_field.items():
        if neighbor := open_neighbor(alias):
            wanted_names = {upload.name for upload in uploads}
            shared = wanted_names.intersection(_shared_names(site[alias], neighbor, fields[label]))
            owned |= {upload for upload in uploads if upload.name in shared}
    return owned


def _shared_names(path: Path, other: Path, file_field: Any) -> Iterator[str]:
    """Yield the file names that rows have in both databases."""
    table_name = file_field.model._meta.db_table
    with _reading(path, other) as connection:
        tables = [read_table(connection, table_name, database=name) for name in ("main", "other")]
        columns = [file_field.column, *(key.column for key in file_field.model._meta.pk_fields)]
        if all(table and set(columns) <= set(table.column_names) for table in tables):
            table = quote(table_name)
            for (name,) in connection.execute(
                f"SELECT CAST({quote(file_field.column)} AS text) FROM main.{table}"
                f" JOIN other.{table} USING ({', '.join(map(quote, columns))})"
            ):
                yield _normalize(name)


@contextmanager
def _reading(path: Path, other: Path | None) -> Iterator[sqlite3.Connection]:
    """Yield a read-only connection to a database, with a second database attached as `other`."""
    with closing(connect_read_only(path)) as connection:
        register_functions(connection)
        connection.text_factory = lambda data: data.decode(errors="replace")
        uri = f"{other.absolute().as_uri()}?mode=ro" if other else ":memory:"
        connection.execute("ATTACH ? AS other", (uri,))
        yield connection


def _current_databases() -> dict[str, Path]:
    paths = {alias: database_path(alias) for alias in backed_up_aliases()}
    return {alias: path for alias, path in paths.items() if path.exists()}


def _find_missing(
    site: Mapping[str, Path], aliases: Collection[str], errors: list[str]
) -> Iterator[MissingUpload]:
    """Yield a site's missing uploads whose row or storage is in one of these databases."""
    for label, file_field in _file_fields().items():
        bucket = bucket_of(file_field.storage)
        if bucket is None:
            continue
        for alias, path in site.items():
            if alias not in aliases and bucket.database not in aliases:
                continue
            try:
                counts = _count_rows(path, file_field, site.get(bucket.database), bucket.name)
            except sqlite3.Error as error:
                # An unreadable database must not prevent the restore of another.
                errors.append(f"{label} could not be read in database {alias}: {error}.")
                continue
            for name, rows in counts.items():
                yield MissingUpload(bucket.database, Upload(bucket.name, name), label, alias, rows)


def _file_fields() -> dict[str, Any]:
    return {
        f"{model._meta.label}.{item.name}": item
        for model in apps.get_models()
        for item in model._meta.local_fields
        if isinstance(item, models.FileField)
    }


def _count_rows(path: Path, file_field: Any, files: Path | None, bucket: str) -> dict[str, int]:
    """Return the number of rows that refer to each file that the bucket does not contain."""
    with _reading(path, files) as connection:
        table = read_table(connection, file_field.model._meta.db_table)
        if table is None or file_field.column not in table.column_names:
            return {}
        stored = "SELECT :bucket AS name WHERE 0"
        if FILE_TABLE in names(connection, "table", database="other"):
            stored = f"SELECT name FROM other.{FILE_TABLE} WHERE bucket = :bucket"
        column = f"CAST({quote(file_field.column)} AS text)"
        # NOT IN builds a compact index of the names, and takes a third of the time of NOT EXISTS.
        rows = connection.execute(
            f"SELECT {column}, count(*) FROM main.{quote(table.name)}"
            f" WHERE {column} != '' AND {column} NOT IN ({stored}) GROUP BY 1",
            {"bucket": bucket},
        )
        counts: dict[str, int] = defaultdict(int)
        for name_in_row, count in rows:
            name = _normalize(name_in_row)
            lookup = f"SELECT 1 FROM ({stored}) WHERE name = :name"
            if not connection.execute(lookup, {"bucket": bucket, "name": name}).fetchall():
                counts[name] += count
        return counts


def _normalize(name: str) -> str:
    with suppress(SuspiciousFileOperation):
        return normalize_name(name)
    return name
