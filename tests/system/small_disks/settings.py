"""A site with uploads, whose backups and archive are in a stand-in for a bucket."""

from pathlib import Path

from tests.system.files.settings import *  # noqa: F403

DEBUG = False
STORAGES["bucket"] = {  # noqa: F405
    "BACKEND": "tests.system.small_disks.bucket.Bucket",
    "OPTIONS": {"root": Path(RAFTDJANGO["DATA_DIR"]).parents[1] / "bucket"},  # noqa: F405
}
SCRIPTS = ROOT_URLCONF = "tests.system.small_disks.scripts"
