"""Applies `waits.py` and `skipped_sets.py` to the table of Django's `DatabaseCache`.

`patches/database_cache.py` uses this module. The table does not record when an entry was written,
so only the value that this machine had during the skipped `set()` counts as outdated.
"""

from __future__ import annotations

import base64
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from django.db import Error, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.cache import tables
from raftdjango.cache.failures import FailurePolicy
from raftdjango.cache.sessions import SessionEngine, engine_of, session_key_prefix
from raftdjango.cache.skipped_sets import SkippedSet, SkippedSets, digest
from raftdjango.client.consistency_scopes import unchecked
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Iterator


class DjangoCacheTable:
    """The table of a `DatabaseCache` in a replicated database."""

    def __init__(self, alias: str, table: str) -> None:
        self.alias = alias
        self._table = connections[alias].ops.quote_name(table)
        self.skipped_sets = SkippedSets(alias, table, self._delete_outdated)

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Run a write, after deleting the values that skipped `set()` calls have left behind."""
        if self.skipped_sets.are_pending() and not FailurePolicy(self.alias).in_transaction():
            self._delete_outdated()
        yield

    def record_skipped_set(self, key: str, pickled: bytes, expires: float | None) -> None:
        """Delete the key's current value when writes resume, unless it is a session's only copy."""
        prefix = session_key_prefix()
        if prefix and prefix in key and engine_of(prefix) is SessionEngine.CACHE:
            return  # The deletion would log the user out.
        is_deletion = expires is not None and expires <= tables.now()
        new_value = None if is_deletion else base64.b64encode(pickled)
        with suppress(Error):  # The file has been lost.
            if old_value := self._read_directly(key):
                record = SkippedSet(key, digest(old_value), digest(new_value), tables.now())
                self.skipped_sets.add([record])

    def is_outdated(self, key: str) -> bool:
        """Return whether a key's value is waiting to be deleted."""
        record = self.skipped_sets.find(key)
        return record is not None and self._has_outdated_value(record)

    def _has_outdated_value(self, record: SkippedSet) -> bool:
        with connections[self.alias].cursor() as cursor:
            cursor.execute(self._select_value("%s"), [record.key])
            return any(record.outdates(value.encode()) for (value,) in cursor.fetchall())

    def _read_directly(self, key: str) -> bytes | None:
        """Read a value without waiting, even if the failed write has aborted the transaction."""
        connection = connections[self.alias]
        connection.ensure_connection()
        with connection.wrap_database_errors:
            rows = replication_of(connection).capture.connection.rows(
                self._select_value("?"), [key]
            )
        return rows[0][0].encode() if rows else None

    def _select_value(self, placeholder: str) -> str:
        return f"SELECT value FROM {self._table} WHERE cache_key = {placeholder}"  # noqa: S608

    def _delete_outdated(self) -> None:
        @atomic_retry(self.alias)
        def delete() -> list[SkippedSet]:
            sql = f"DELETE FROM {self._table} WHERE cache_key = %s"  # noqa: S608
            with connections[self.alias].cursor() as cursor:
                # In a writing transaction, the backend guarantees that the reads are current.
                cursor.execute(sql, [None])
                records = self.skipped_sets.batch()
                for record in filter(self._has_outdated_value, records):
                    cursor.execute(sql, [record.key])
            return records

        with unchecked():
            self.skipped_sets.forget(delete())
