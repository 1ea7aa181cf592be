"""The cluster tests' settings, plus the apps that a test has written to its `apps` directory."""

from __future__ import annotations

import sys
from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES, INSTALLED_APPS

_apps = Path(DATABASES["default"]["NAME"]).parents[1] / "apps"
sys.path.append(str(_apps))
INSTALLED_APPS = [
    *sorted(path.name for path in _apps.glob("early_*")),
    *INSTALLED_APPS,
    *sorted(path.name for path in _apps.glob("late_*")),
]
for _file in sorted(_apps.glob("*/extra_settings.py")):
    exec(_file.read_text())
