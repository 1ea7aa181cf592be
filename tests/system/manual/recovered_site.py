"""The settings of a site with uploads, two shards, and an archive on the server of `ARCHIVE_S3`."""

import json
import os

from tests.raftdjango.shards.site.settings import *  # noqa: F403

STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}  # noqa: F405
STORAGES["archive"] = {  # noqa: F405
    "BACKEND": "storages.backends.s3.S3Storage",
    "OPTIONS": json.loads(os.environ["ARCHIVE_S3"]),
}
