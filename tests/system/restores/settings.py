"""A site that uses every service whose state a restore has to keep consistent."""

from raftdjango.settings import configure
from tests.support.project.settings import *  # noqa: F403
from tests.support.project.settings import MIGRATION_MODULES, RAFTDJANGO

INSTALLED_APPS = ["django_celery_beat", "tests.system.restores"]
MIDDLEWARE = []
ROOT_URLCONF = "tests.system.restores.urls"
MIGRATION_MODULES |= {"django_celery_beat": None}
SCRIPTS = "tests.system.restores.scripts"
CELERY_TIMEZONE = "UTC"
if not RAFTDJANGO["NODES"]:  # A developer's computer.
    DEBUG = True
    del RAFTDJANGO["NODES"], RAFTDJANGO["NODE_ID"]

configure(globals(), cache=True, uploads=True, celery=True)
