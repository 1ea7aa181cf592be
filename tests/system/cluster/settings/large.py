"""Settings for large transactions. If `STOCK_DATABASE` is set, stock SQLite uses that path."""

from __future__ import annotations

import os

from tests.support.project.settings import *  # noqa: F403

if path := os.environ.get("STOCK_DATABASE"):
    DATABASES["default"] = {  # noqa: F405
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": path,
        "OPTIONS": {"init_command": "PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL"},
    }
    INSTALLED_APPS.remove("raftdjango")  # noqa: F405
SCRIPTS = "tests.system.cluster.large"
