"""The settings of `init --container`, with the numbers of processes of a small container."""

import os
from pathlib import Path

from raftdjango.settings import configure, configure_production
from shop.settings import *  # noqa: F403

HAS_CELERY = bool(os.environ["SHOP_CELERY"])
# A container refuses to serve an app that has no migrations.
MIGRATION_MODULES = {"shop": "shop.container.migrations"}
RAFTDJANGO = {"DEPLOY": {"WORKERS": 2, "DRAIN_S": 0}}
if HAS_CELERY:
    RAFTDJANGO["DEPLOY"] |= {"CELERY": "shop.celery", "CELERY_CONCURRENCY": 1}
else:
    # The container would otherwise find the app in `shop/celery.py`.
    RAFTDJANGO["DEPLOY"]["EXTERNAL"] = ["worker", "beat"]
if _alert_after_s := os.environ.get("SHOP_ALERT_AFTER_S"):
    RAFTDJANGO["ALERT_AFTER_S"] = float(_alert_after_s)

configure(globals(), cache=True, uploads=True, celery=HAS_CELERY)
configure_production(
    globals(),
    name="shop",
    domain="localhost",
    backups=None,  # The location is in RAFTDJANGO_BACKUPS.
    alerts="ops@localhost",
    data_dir=Path(os.environ["SHOP_VOLUME"]),
    container=True,
)
EMAIL_BACKEND = "django.core.mail.backends.filebased.EmailBackend"
EMAIL_FILE_PATH = os.environ["SHOP_MAILBOX"]
