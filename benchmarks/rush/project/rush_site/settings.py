"""The shop's production settings, on raftdjango or on PostgreSQL."""

import json
import os
from pathlib import Path

from shop.settings import *  # noqa: F403

ROOT_URLCONF = "rush_site.urls"
WSGI_APPLICATION = "rush_site.applications.wsgi"
if os.environ["RUSH_SERVER"] == "asgi":
    ASGI_APPLICATION = "rush_site.applications.asgi"
# Creating these apps' tables directly shortens the setup.
MIGRATION_MODULES = dict.fromkeys(["django_celery_beat", "django_celery_results"])

if "CLUSTER_NODE" in os.environ:
    from raftdjango.settings import configure, configure_production

    _node = json.loads(os.environ["CLUSTER_NODE"])
    _directory = Path(_node["database"]).parent
    configure(globals(), cache=True, uploads=True, celery=True, keep_lock=True)
    configure_production(
        globals(),
        name="shop",
        domain="localhost",
        machines=_node["raftdjango"]["NODES"],
        backups=_directory.parent,
        alerts=None,
        data_dir=_directory,
        balancer="127.0.0.0/8",
    )
else:
    SECURE_PROXY_SSL_HEADER = ("HTTP_X_FORWARDED_PROTO", "https")
