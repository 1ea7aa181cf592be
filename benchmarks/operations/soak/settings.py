"""The benchmarks' settings, with sessions, a cache, uploads and Celery as `init` sets them up."""

from benchmarks.project.settings import *  # noqa: F403
from benchmarks.project.settings import INSTALLED_APPS, RAFTDJANGO
from raftdjango.settings import configure

INSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.sessions"]
MIDDLEWARE: list[str] = []
RAFTDJANGO = {**RAFTDJANGO, "CLEAR_SESSIONS": True}
SCRIPTS = "benchmarks.operations.soak.workload"

configure(globals(), cache=True, uploads=True, celery=True)
