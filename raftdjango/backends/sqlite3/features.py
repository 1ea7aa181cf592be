"""The features in which this backend differs from Django's SQLite backend."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from django.db.backends.sqlite3 import features
from django.utils.functional import cached_property


class DatabaseFeatures(features.DatabaseFeatures):
    """Adds `select_for_update()` to the features of Django's SQLite backend."""

    # The leader grants row locks. FOR UPDATE does not appear in the SQL.
    has_select_for_update = True
    supports_select_for_update_with_limit = True
    has_select_for_update_nowait = True
    has_select_for_update_skip_locked = True
    has_select_for_update_of = True
    # `no_key=True` takes the same lock, which is stronger than it asks for.
    has_select_for_no_key_update = True

    @cached_property
    def supports_json_field(self) -> bool:  # type: ignore[override]
        """Ask a database in memory, so that system checks need not open the replicated file."""
        with closing(sqlite3.connect(":memory:")) as connection:
            try:
                connection.execute("SELECT json('{}')")
            except sqlite3.OperationalError:
                return False
        return True
