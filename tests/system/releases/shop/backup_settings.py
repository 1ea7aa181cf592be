"""The settings of a node with two databases, and a bucket beside its machine's directory."""

from pathlib import Path

from tests.system.releases.shop.settings import *  # noqa: F403
from tests.system.releases.shop.settings import DATABASES

_machine = Path(DATABASES["default"]["NAME"]).parent

INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "rest_framework",
    "raftdjango",
]
DATABASES["other"] = DATABASES["default"] | {"NAME": str(_machine / "other.sqlite3")}
STORAGES = {
    "default": {"BACKEND": "django.core.files.storage.InMemoryStorage"},
    "staticfiles": {"BACKEND": "django.core.files.storage.InMemoryStorage"},
    "bucket": {
        "BACKEND": "tests.system.releases.shop.bucket.Bucket",
        "OPTIONS": {"directory": _machine.parent / "bucket"},
    },
}
