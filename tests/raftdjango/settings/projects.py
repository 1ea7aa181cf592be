"""Settings modules for the tests of the helpers."""

from pathlib import Path

from raftdjango.settings import configure, configure_production

SQLITE = "django.db.backends.sqlite3"
SECURITY = "django.middleware.security.SecurityMiddleware"
SESSIONS = "django.contrib.sessions.middleware.SessionMiddleware"
ALL_FEATURES = {
    "cache": True,
    "uploads": True,
    "public_uploads": ["avatars/"],
    "celery": True,
    "channels": True,
}
SITE = {
    "name": "shop",
    "domain": "www.example.com",
    "machines": {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"},
    "backups": "/mnt/nas",
    "alerts": "ops@example.com",
}


def project(**own):
    return {
        "BASE_DIR": Path("/code"),
        "DEBUG": True,
        "SECRET_KEY": "in version control",
        "INSTALLED_APPS": ["django.contrib.staticfiles", "shop"],
        "MIDDLEWARE": [SECURITY, SESSIONS],
        "DATABASES": {"default": {"ENGINE": SQLITE, "NAME": Path("/code/db.sqlite3")}},
        **own,
    }


def configured(settings, **arguments):
    configure(settings, **arguments)
    return settings


def in_production(settings, **arguments):
    configure_production(configured(settings), **SITE | arguments)
    return settings
