"""The cluster tests' settings, with the uploaded files in a database of their own."""

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403

DEBUG = True  # Django then records every query.
DATABASES["files"] = {  # noqa: F405
    "ENGINE": "raftdjango.backends.sqlite3",
    "NAME": Path(DATABASES["default"]["NAME"]).with_name("files.sqlite3"),  # noqa: F405
}
STORAGES["default"] = {"BACKEND": "raftdjango.storage.ReplicatedStorage"}  # noqa: F405
SCRIPTS = "tests.system.files.scripts"
