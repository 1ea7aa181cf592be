"""The cluster tests' settings, with a disk that a test can make slow."""

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403
from tests.system.workloads import slow_syncs

SCRIPTS = "tests.system.cluster.slow.scripts"

slow_syncs.install(Path(DATABASES["default"]["NAME"]).parent)  # noqa: F405
