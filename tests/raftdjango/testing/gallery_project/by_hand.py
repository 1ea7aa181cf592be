"""Settings with extra databases that are not marked as reserved."""

from pathlib import Path

SECRET_KEY = "a secret"
STATIC_URL = "static/"
MEDIA_URL = "media/"
ROOT_URLCONF = "gallery.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["gallery", "raftdjango", "raftdjango.celery"]
DATABASES = {
    alias: {
        "ENGINE": "raftdjango.backends.sqlite3",
        "NAME": Path(__file__).parent / "data" / f"{alias}.sqlite3",
    }
    for alias in ("default", "cache", "files", "channels", "tasks")
}
DATABASES["cache"]["TEST"] = {"MIGRATE": False}
CACHES = {"default": {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "cache"}}
STORAGES = {"default": {"BACKEND": "raftdjango.storage.ReplicatedStorage"}}
CHANNEL_LAYERS = {
    "default": {"BACKEND": "raftdjango.channels.ChannelLayer", "CONFIG": {"database": "channels"}}
}
CELERY_BROKER_URL = "raftdjango://tasks"
