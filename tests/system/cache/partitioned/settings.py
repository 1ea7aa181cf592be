"""The cluster tests' settings, with the cache, public uploads and a `DatabaseCache`."""

from raftdjango.settings import configure
from tests.support.project.settings import *  # noqa: F403

ROOT_URLCONF = f"{__package__}.urls"
SCRIPTS = f"{__package__}.urls"
MEDIA_URL = "/media/"
configure(globals(), cache=True, uploads=True, public_uploads=["public/"])
MIDDLEWARE = [f"{__package__}.urls.read_locally_on_request", *MIDDLEWARE]  # noqa: F405
CACHES["table"] = {  # noqa: F405
    "BACKEND": "django.core.cache.backends.db.DatabaseCache",
    "LOCATION": "cached",
}
