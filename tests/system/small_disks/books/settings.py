"""Two databases on one disk, with only the tables of this app."""

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403

INSTALLED_APPS = ["raftdjango", "tests.system.small_disks.books"]
MIDDLEWARE = TEMPLATES = []
_default = DATABASES["default"]  # noqa: F405
DATABASES["other"] = _default | {"NAME": Path(_default["NAME"]).with_name("other.sqlite3")}  # noqa: F405
SCRIPTS = "tests.system.small_disks.books.scripts"
