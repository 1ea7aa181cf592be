"""The cluster tests' settings with the broker's table. Celery's tests configure their own apps."""

from __future__ import annotations

from pathlib import Path

from tests.celery_suite import expected
from tests.cluster.project.settings import *  # noqa: F403
from tests.cluster.project.settings import DATABASES, INSTALLED_APPS

INSTALLED_APPS = [*INSTALLED_APPS, "raftdjango.celery"]
for _alias in expected.DATABASES[1:]:
    _file = Path(DATABASES["default"]["NAME"]).with_name(f"{_alias}.sqlite3")
    DATABASES[_alias] = DATABASES["default"] | {"NAME": _file}
