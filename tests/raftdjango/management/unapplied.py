"""Gives a test of `migrate` one migration to apply, without running the command twice more."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.db import connection
from django.db.migrations.recorder import MigrationRecorder

from tests.support.backend.helpers import raw
from tests.support.flushing import create_tables, drop_tables

if TYPE_CHECKING:
    from collections.abc import Iterator


def _unapply() -> None:
    drop_tables("django_session")
    raw("DELETE FROM django_migrations WHERE app = 'sessions'")


@contextmanager
def sessions_unapplied() -> Iterator[None]:
    """Undo the migration of `django.contrib.sessions`, and restore its result afterwards."""
    rows = raw("SELECT sql FROM sqlite_master WHERE tbl_name = 'django_session' AND sql NOT NULL")
    _unapply()
    try:
        yield
    finally:
        _unapply()
        create_tables(*(sql for (sql,) in rows))
        MigrationRecorder(connection).record_applied("sessions", "0001_initial")
