"""The oracle's settings, with a second database.

The timeouts are long, so that a writer keeps the write lock even on a busy machine.
"""

from pathlib import Path

from tests.system.oracle.settings import *  # noqa: F403

INSTALLED_APPS = ["rest_framework", "raftdjango", "tests.system.oracle.overlaps"]
_first = DATABASES["default"]  # noqa: F405
DATABASES = {
    "default": _first | {"OPTIONS": {"timeout": 30}},
    "other": _first
    | {"NAME": Path(_first["NAME"]).with_name("other.sqlite3"), "OPTIONS": {"timeout": 30}},
}
SCRIPTS = "tests.system.oracle.overlaps.programs"
