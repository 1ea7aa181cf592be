"""Django's system checks for raftdjango. Importing this package registers them.

The checks report all mistakes at once, each with a hint, and never raise. So they read the setting
through `LenientSettings`, not through `conf.get_settings()`, which raises at the first mistake.

Each id has a row in docs/ref/checks.md and is never reused. E001-E019 are for settings, E021-E039
for databases, E041-E059 for security and production, E061-E079 for requests and E091-E099 for
Django itself; warnings have the same ranges.
"""

from __future__ import annotations

from raftdjango.checks.archive import check_archive
from raftdjango.checks.commands import check_commands
from raftdjango.checks.databases import check_contents, check_databases
from raftdjango.checks.dbbackup import check_dbbackup
from raftdjango.checks.directories import check_folders
from raftdjango.checks.django_internals import check_django
from raftdjango.checks.middleware import check_middleware
from raftdjango.checks.production import check_production
from raftdjango.checks.public_files import check_public_files
from raftdjango.checks.security import check_deployment, check_secret
from raftdjango.checks.settings import check_settings
from raftdjango.checks.sharded_admin import check_sharded_admin
from raftdjango.checks.shards import check_left_tables, check_shards
from raftdjango.checks.stock_engine import check_stock_engine
from raftdjango.checks.storages import check_storages

__all__ = [
    "check_archive",
    "check_commands",
    "check_contents",
    "check_databases",
    "check_dbbackup",
    "check_deployment",
    "check_django",
    "check_folders",
    "check_left_tables",
    "check_middleware",
    "check_production",
    "check_public_files",
    "check_secret",
    "check_settings",
    "check_sharded_admin",
    "check_shards",
    "check_stock_engine",
    "check_storages",
]
