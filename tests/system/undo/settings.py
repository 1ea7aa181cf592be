"""A site with uploads and a cache."""

from raftdjango.node.archiving import archiver
from tests.system.files.settings import *  # noqa: F403

# Every command waits for the archive.
archiver.TICK_INTERVAL_S = archiver.WRITE_INTERVAL_S = 0.05

DEBUG = False
INSTALLED_APPS = [*INSTALLED_APPS, "tests.system.undo"]  # noqa: F405
CACHES = {"default": {"BACKEND": "raftdjango.cache.ReplicatedCache"}}
SCRIPTS = "tests.system.undo.scripts"
