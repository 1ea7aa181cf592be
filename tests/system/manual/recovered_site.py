"""The settings of a site with uploads, two shards and an archive on S3.

The environment variable `ARCHIVE_S3` names the server.
"""

import json
import os

from tests.raftdjango.shards.site.settings import *  # noqa: F403

STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}  # noqa: F405
STORAGES["archive"] = {  # noqa: F405
    "BACKEND": "storages.backends.s3.S3Storage",
    "OPTIONS": json.loads(os.environ["ARCHIVE_S3"]),
}
