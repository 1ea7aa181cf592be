"""The cluster tests' settings, plus the `growing` app and the gate that pauses its migrations."""

from functools import partial
from pathlib import Path

from django.db.backends.sqlite3 import _functions

from tests.support.project.with_migrations import *  # noqa: F403
from tests.system.cluster.growing.gate import reverse_at_gate

INSTALLED_APPS += ["tests.system.cluster.growing"]  # noqa: F405
SCRIPTS = "tests.system.cluster.growing.scripts"

_functions._sqlite_reverse = partial(reverse_at_gate, Path(DATABASES["default"]["NAME"]).parent)  # noqa: F405
