"""Recognizes a site that has started again without the data in an earlier backup.

The id in a backup's name cannot show this. Old backups have none, and it stays the same if only a
secondary database is created again. The times at which migrations were applied are compared
instead. A restore preserves these times, whereas a new database gets later times.
"""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from raftdjango.client.local_database import connect_read_only
from raftdjango.system_tables.schema import project_tables_and_views
from raftdjango.system_tables.transient import existing_transient_tables

if TYPE_CHECKING:
    from pathlib import Path


def was_created_after(later_times: list[str] | None, earlier_times: list[str] | None) -> bool:
    """Return whether one backup's database was created after another's was last migrated."""
    if later_times is None:
        return earlier_times is not None
    if not later_times or not earlier_times:
        return False
    return min(later_times) > max(earlier_times)


def migration_times(file: Path) -> list[str] | None:
    """Return when the first and the last migration were applied.

    The list is empty if there are no migrations. Return None if there are no tables for site data.
    """
    with closing(connect_read_only(file)) as backup:
        tables = set(project_tables_and_views(backup)).difference(existing_transient_tables(backup))
        if "django_migrations" not in tables:
            return [] if tables else None
        row = backup.execute("SELECT min(applied), max(applied) FROM django_migrations").fetchone()
        return [str(applied) for applied in row if applied is not None]
