"""The cluster tests' settings, with a second replicated database."""

from __future__ import annotations

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

_default = DATABASES["default"]
DATABASES["ledger"] = _default | {"NAME": Path(_default["NAME"]).with_name("ledger.sqlite3")}
