"""Settings of the raftnode processes that tests start, configured through the environment."""

from __future__ import annotations

import json
import os
from pathlib import Path

_DIRECTORY = Path(os.environ["NODE_TEST_DIRECTORY"])
SECRET_KEY = "tests"
INSTALLED_APPS = ["raftdjango"]
DATABASES = {
    "default": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _DIRECTORY / "db.sqlite3"},
}
RAFTDJANGO = {
    "DATA_DIR": _DIRECTORY / "raft",
    **json.loads(os.environ.get("NODE_TEST_SETTINGS", "{}")),
}
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
