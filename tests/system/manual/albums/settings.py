"""Files have their own database, and previews are in the main database."""

from tests.system.files.settings import *  # noqa: F403

INSTALLED_APPS = [*INSTALLED_APPS, "tests.system.manual.albums"]  # noqa: F405
STORAGES["previews"] = {  # noqa: F405
    "BACKEND": "raftdjango.storage.ReplicatedStorage",
    "OPTIONS": {"database": "default", "bucket": "previews"},
}
