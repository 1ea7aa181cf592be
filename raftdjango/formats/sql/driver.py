"""Rejects a substitute for Python's `sqlite3` module, such as pysqlite3.

A substitute lacks features that change capture needs, such as `setlimit()`. It also brings a second
copy of SQLite into the process, and two copies can release each other's file locks.
"""

from __future__ import annotations

import sys

from django.core.exceptions import ImproperlyConfigured


def check_standard_driver() -> None:
    """Raise `ImproperlyConfigured` if the project has replaced `sqlite3` with another module."""
    django_driver = getattr(sys.modules.get("django.db.backends.sqlite3.base"), "Database", None)
    for module in (sys.modules.get("sqlite3"), django_driver):
        name = getattr(module, "__name__", "sqlite3").partition(".")[0]
        if name != "sqlite3":
            raise ImproperlyConfigured(
                f"This project replaces Python's sqlite3 module with {name}, which raftdjango does "
                f"not support. Remove the lines that install {name} as sqlite3. They are usually "
                "in the settings or in manage.py. If you need a newer version of SQLite, use a "
                "build of Python that includes it, such as the one from 'uv python install'."
            )
