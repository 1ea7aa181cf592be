"""A shop that uses `ATOMIC_REQUESTS`, and has a read-only alias for its reports."""

from tests.support.project.settings import *  # noqa: F403

DATABASES["default"]["ATOMIC_REQUESTS"] = True  # noqa: F405
DATABASES["reports"] = {  # noqa: F405
    "ENGINE": "raftdjango.backends.readonly_sqlite3",
    "NAME": DATABASES["default"]["NAME"],  # noqa: F405
    "FOLLOWS": "default",
}
MIDDLEWARE = []
SCRIPTS = ROOT_URLCONF = "tests.system.small_disks.busy_shop"
