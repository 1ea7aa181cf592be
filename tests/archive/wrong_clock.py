"""The settings of a machine whose clock a test can set."""

from __future__ import annotations

from pathlib import Path

from tests.cluster.project.settings import *  # noqa: F403
from tests.cluster.project.settings import DATABASES
from tests.workloads import wrong_clock

wrong_clock.install(Path(DATABASES["default"]["NAME"]).parent)
