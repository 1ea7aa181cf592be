"""The workloads' settings, with a second database."""

from __future__ import annotations

from pathlib import Path

from tests.system.workloads.settings import *  # noqa: F403
from tests.system.workloads.settings import DATABASES

DATABASES["other"] = DATABASES["default"] | {
    "NAME": Path(DATABASES["default"]["NAME"]).with_name("other.sqlite3")
}
