"""The workloads' settings, plus an "archive" storage on the S3 server that `ARCHIVE_S3` names."""

from __future__ import annotations

import json
import os

from tests.system.workloads.settings import *  # noqa: F403
from tests.system.workloads.settings import SCRIPTS, STORAGES

if options := os.environ.get("ARCHIVE_S3"):
    STORAGES["archive"] = {
        "BACKEND": "storages.backends.s3.S3Storage",
        "OPTIONS": json.loads(options),
    }
SCRIPTS = os.environ.get("ARCHIVE_SCRIPTS", SCRIPTS)
