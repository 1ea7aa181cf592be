"""The cluster tests' settings, with a second replicated database and a plain one."""

from pathlib import Path

from tests.support.project.settings import *  # noqa: F403

INSTALLED_APPS += ["tests.system.cluster.several"]  # noqa: F405
_directory = Path(DATABASES["default"]["NAME"]).parent  # noqa: F405
DATABASES |= {  # noqa: F405
    "ledger": {"ENGINE": "raftdjango.backends.sqlite3", "NAME": _directory / "ledger.sqlite3"},
    "plain": {"ENGINE": "django.db.backends.sqlite3", "NAME": _directory / "plain.sqlite3"},
}
for _database in DATABASES.values():
    _database["ATOMIC_REQUESTS"] = True
DATABASE_ROUTERS = [
    "tests.system.cluster.several.models.PlainRouter",
    "raftdjango.routers.ReplicatedRouter",
]
MIDDLEWARE = [
    "raftdjango.middleware.ReadYourWritesMiddleware",
    *MIDDLEWARE,  # noqa: F405
    "raftdjango.middleware.RetryMiddleware",
]
ROOT_URLCONF = "tests.system.cluster.several.views"
SCRIPTS = "tests.system.cluster.several.scripts"
