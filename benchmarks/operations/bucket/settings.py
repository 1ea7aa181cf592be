"""The benchmarks' settings with a bucket: one database for the month, or a complete idle site."""

import json
import os
import sys
from pathlib import Path

from benchmarks.operations.bucket import simulated_days
from benchmarks.project.settings import *  # noqa: F403
from benchmarks.project.settings import RAFTDJANGO
from raftdjango.settings import configure

MIDDLEWARE: list[str] = []
SCRIPTS = "benchmarks.operations.bucket.workload"
STORAGES = {
    alias: {
        "BACKEND": "storages.backends.s3.S3Storage",
        "OPTIONS": json.loads(os.environ["BENCH_BUCKET"]) | {"location": alias},
    }
    for alias in ("archive", "backups")
}
STORAGES["default"] = {"BACKEND": "django.core.files.storage.FileSystemStorage"}
RAFTDJANGO.update(ARCHIVE="archive", BACKUPS="backups")

if _path := os.environ.get(simulated_days.VARIABLE):
    _counters = simulated_days.open_counters(Path(_path))
    simulated_days.shift_clocks(_counters)
    if "raftnode" in sys.argv:
        simulated_days.run_maintenance_on_request(_counters)
else:
    configure(globals(), cache=True, uploads=True, celery=True, channels=True)
