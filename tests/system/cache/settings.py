"""The cluster tests' settings, with a replicated cache in the default database."""

from tests.support.project.settings import *  # noqa: F403

CACHES = {"default": {"BACKEND": "raftdjango.cache.ReplicatedCache", "TIMEOUT": None}}
SCRIPTS = "tests.system.cache.scripts"
