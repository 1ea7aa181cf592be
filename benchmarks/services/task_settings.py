"""The settings of `benchmarks.services.tasks`: Celery, and a second database for its queues."""

from __future__ import annotations

from pathlib import Path

from benchmarks.project.settings import *  # noqa: F403
from benchmarks.project.settings import DATABASES, INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "raftdjango.celery"]
_default = DATABASES["default"]
DATABASES["tasks"] = _default | {"NAME": Path(_default["NAME"]).with_name("tasks.sqlite3")}
SCRIPTS = "benchmarks.services.tasks"
