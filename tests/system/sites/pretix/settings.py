"""pretix's own settings, adjusted for the tests. They use stock SQLite until `init` has run."""

# ruff: noqa: F403, F405

from pretix.settings import *

# Nothing may leave the machine. Sentry and geocoding are off unless they are given a key, and the
# update check is a row in the database, which `prepare.py` turns off.
EMAIL_BACKEND = "django.core.mail.backends.dummy.EmailBackend"
EMAIL_CUSTOM_SMTP_BACKEND = EMAIL_BACKEND
FETCH_ECB_RATES = False

# Both deployments get these options. Without them, concurrent transactions on stock SQLite can
# fail with "database is locked".
DATABASES["default"]["OPTIONS"] = {
    "transaction_mode": "IMMEDIATE",
    "timeout": 60,
    "init_command": "PRAGMA journal_mode=WAL",
}
