"""Settings for tests of replicas: they have two databases."""

from __future__ import annotations

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

SCRIPTS = "tests.system.cluster.following"
_FOLDER = Path(DATABASES["default"]["NAME"]).parent
DATABASES["ledger"] = {**DATABASES["default"], "NAME": _FOLDER / "ledger.sqlite3"}
