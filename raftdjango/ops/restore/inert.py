"""Keeps a copy of a site from acting on the original site's behalf."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.sql.schema import has_table

if TYPE_CHECKING:
    import sqlite3


def enabled_schedules(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the periodic tasks that a database would run, apart from maintenance."""
    if not has_table(connection, "django_celery_beat_periodictask"):
        return []
    rows = connection.execute(
        "SELECT name FROM django_celery_beat_periodictask WHERE enabled"
        " AND task != 'celery.backend_cleanup' AND task NOT GLOB 'raftdjango.celery.tasks.*'"
    )
    return sorted(name for (name,) in rows)
