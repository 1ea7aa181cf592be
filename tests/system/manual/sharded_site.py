"""The settings of a sharded site that stores its uploads in the `files` database."""

from tests.raftdjango.shards.site.settings import *  # noqa: F403

STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}  # noqa: F405
