"""Feature flags that differ from those of Django's SQLite backend."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from django.db.backends.sqlite3 import features
from django.utils.functional import cached_property


class DatabaseFeatures(features.DatabaseFeatures):
    """The features of Django's SQLite backend, plus support for `select_for_update()`."""

    # Row locks are granted by the leader, so FOR UPDATE never appears in the SQL.
    has_select_for_update = True
    supports_select_for_update_with_limit = True
    has_select_for_update_nowait = True
    has_select_for_update_skip_locked = True
    has_select_for_update_of = True
    # `no_key=True` acquires the regular row lock, which is stronger than requested.
    has_select_for_no_key_update = True

    @cached_property
    def supports_json_field(self) -> bool:  # type: ignore[override]
        """Probe an in-memory database, so that system checks don't open the replicated file."""
        with closing(sqlite3.connect(":memory:")) as connection:
            try:
                connection.execute("SELECT json('{}')")
            except sqlite3.OperationalError:
                return False
        return True
