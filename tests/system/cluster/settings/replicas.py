"""Settings with two databases, for the tests of replicas."""

from __future__ import annotations

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

SCRIPTS = "tests.system.cluster.following"
_DIRECTORY = Path(DATABASES["default"]["NAME"]).parent
DATABASES["ledger"] = {**DATABASES["default"], "NAME": _DIRECTORY / "ledger.sqlite3"}
