"""System checks for raftdjango. Importing this package registers them with Django.

The checks must report all configuration errors in one run and must never raise an exception. They
therefore read the `RAFTDJANGO` setting through `LenientSettings` instead of `conf.get_settings()`,
which raises on the first error.

Every process imports this package, so a check imports an optional feature only after it has found
that feature in the settings.

A check that predicts a wrong result, a loss or a leak on this site is an error. A check that only
guesses is a warning of `check --deploy`. The tags `NODE_CHECKS` and `SERVER_CHECKS` select the
errors that also stop the raftnode or a web server.

Every check id is documented in docs/ref/checks.md and is never reused. A warning that becomes an
error keeps its id, because sites list ids in `SILENCED_SYSTEM_CHECKS`. The ids are grouped by
topic:

* 001-019: settings
* 021-039: databases
* 041-059: security and production
* 061-079: request handling
* 091-099: compatibility with Django
* 101-139: dependencies on one machine or on another server, and other apps
"""

from __future__ import annotations

from raftdjango.integration.checks.atomic_requests import check_atomic_requests
from raftdjango.integration.checks.backups import (
    check_archive,
    check_backup_backends,
    check_backups,
    check_one_machine,
)
from raftdjango.integration.checks.caches import check_cachalot, check_caches, check_filling_apps
from raftdjango.integration.checks.channel_layers import check_channel_layers
from raftdjango.integration.checks.commands import check_commands
from raftdjango.integration.checks.compressor import check_compressor
from raftdjango.integration.checks.databases import (
    check_aliases,
    check_databases,
    check_models,
    check_replaced_database,
    check_stock_engine,
    check_unadopted_files,
)
from raftdjango.integration.checks.django_internals import check_django, check_package_versions
from raftdjango.integration.checks.local_state import check_local_state
from raftdjango.integration.checks.middleware import check_middleware
from raftdjango.integration.checks.other_apps import (
    check_other_apps,
    check_other_apps_on_several_machines,
)
from raftdjango.integration.checks.pending_migrations import check_pending_migrations
from raftdjango.integration.checks.production import (
    check_cookie_domains,
    check_daily_backups,
    check_development_values,
    check_email,
    check_production,
)
from raftdjango.integration.checks.security import (
    check_deployment,
    check_secret,
    check_secret_length,
)
from raftdjango.integration.checks.servers import check_servers
from raftdjango.integration.checks.settings import (
    check_deploy_settings,
    check_directories,
    check_settings,
)
from raftdjango.integration.checks.shards import (
    check_leftover_tables,
    check_sharded_admin,
    check_shards,
)
from raftdjango.integration.checks.storages import check_public_files, check_storages
from raftdjango.integration.checks.task_queues import check_queue_workers, check_task_queues
from raftdjango.integration.checks.web_server import check_health_url, check_static_files

__all__ = [
    "check_aliases",
    "check_archive",
    "check_atomic_requests",
    "check_backup_backends",
    "check_backups",
    "check_cachalot",
    "check_caches",
    "check_channel_layers",
    "check_commands",
    "check_compressor",
    "check_cookie_domains",
    "check_daily_backups",
    "check_databases",
    "check_deploy_settings",
    "check_deployment",
    "check_development_values",
    "check_directories",
    "check_django",
    "check_email",
    "check_filling_apps",
    "check_health_url",
    "check_leftover_tables",
    "check_local_state",
    "check_middleware",
    "check_models",
    "check_one_machine",
    "check_other_apps",
    "check_other_apps_on_several_machines",
    "check_package_versions",
    "check_pending_migrations",
    "check_production",
    "check_public_files",
    "check_queue_workers",
    "check_replaced_database",
    "check_secret",
    "check_secret_length",
    "check_servers",
    "check_settings",
    "check_sharded_admin",
    "check_shards",
    "check_static_files",
    "check_stock_engine",
    "check_storages",
    "check_task_queues",
    "check_unadopted_files",
]
