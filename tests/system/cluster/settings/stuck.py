"""Settings in which a file in the node's directory makes SQL's `REVERSE()` fail or crash."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from django.db.backends.sqlite3 import _functions

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

SCRIPTS = "tests.system.cluster.stuck"
_DIRECTORY = Path(DATABASES["default"]["NAME"]).parent


def _reverse(text: str) -> str:
    if (_DIRECTORY / "die").exists():
        os._exit(9)
    if (_DIRECTORY / "fail").exists():
        raise MemoryError
    return text[::-1]


if "raftnode" in sys.argv:
    _functions._sqlite_reverse = _reverse
