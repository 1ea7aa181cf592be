"""The cluster tests' settings with the broker's table. Celery's tests configure their own apps."""

from __future__ import annotations

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES, INSTALLED_APPS
from tests.system.celery_suite import expected

INSTALLED_APPS = [*INSTALLED_APPS, "raftdjango.celery"]
for _alias in expected.DATABASES[1:]:
    _file = Path(DATABASES["default"]["NAME"]).with_name(f"{_alias}.sqlite3")
    DATABASES[_alias] = DATABASES["default"] | {"NAME": _file}
