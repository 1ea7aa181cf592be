"""The benchmarks' project as a site with `ATOMIC_REQUESTS` and replicated files."""

from benchmarks.project.settings import *  # noqa: F403
from benchmarks.project.settings import DATABASES

ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "benchmarks.web.views"
DATABASES["default"] |= {"ATOMIC_REQUESTS": True}
MIDDLEWARE = ["raftdjango.middleware.HealthCheckMiddleware"]
STORAGES = {
    "default": {
        "BACKEND": "raftdjango.storage.ReplicatedStorage",
        "OPTIONS": {"database": "default"},
    }
}
REST_FRAMEWORK = {"DEFAULT_RENDERER_CLASSES": ["rest_framework.renderers.JSONRenderer"]}
