"""The settings of a machine whose clock a test can set."""

from __future__ import annotations

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES
from tests.system.workloads import wrong_clock

wrong_clock.install(Path(DATABASES["default"]["NAME"]).parent)
