"""The settings with shards, whose uploaded files are in the database `files`."""

from tests.raftdjango.shards.site.settings import *  # noqa: F403

STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}  # noqa: F405
