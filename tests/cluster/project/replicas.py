"""Settings for tests of replicas: they have two databases."""

from __future__ import annotations

from pathlib import Path

from tests.cluster.project.settings import *  # noqa: F403
from tests.cluster.project.settings import DATABASES

SCRIPTS = "tests.cluster.following"
_FOLDER = Path(DATABASES["default"]["NAME"]).parent
DATABASES["ledger"] = {**DATABASES["default"], "NAME": _FOLDER / "ledger.sqlite3"}
