from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import DATABASES

INSTALLED_APPS = ["rest_framework", "raftdjango", "tests.system.cluster.prices"]
MIDDLEWARE = ["raftdjango.middleware.HealthCheckMiddleware"]
ROOT_URLCONF = SCRIPTS = "tests.system.cluster.prices.scripts"
DATABASES["other"] = {
    **DATABASES["default"],
    "NAME": DATABASES["default"]["NAME"].replace("db.sqlite3", "other.sqlite3"),
}
