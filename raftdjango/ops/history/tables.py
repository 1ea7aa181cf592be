"""Defines the tables that are never undone, and which the history therefore hides by default.

Taking back their rows would log a user in again, send a task twice, leave a lock held, revive a
stale cache entry or falsify an audit trail.
"""

from __future__ import annotations

from contextlib import suppress

from django.apps import apps
from django.conf import settings
from django.core.cache.backends.db import DatabaseCache
from django.utils.module_loading import import_string

from raftdjango.backends.sqlite3.fences import LOCK_TABLES
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.system_tables.site_tables import HOSTING_TABLES
from raftdjango.formats.system_tables.transient import TRANSIENT_TABLES
from raftdjango.ops.inert import OTHER_QUEUES
from raftdjango.shards.databases import KEYS_TABLE
from raftdjango.storage.tables import CHUNK_TABLE, UNUSED_TABLE

MIGRATIONS_TABLE = "django_migrations"
OUTBOX_TABLE = "raft_outbox"
_TASK_TABLES = (
    OUTBOX_TABLE,
    "raft_queued_task",
    "raft_worker_lease",
    "raft_notice",
    *OTHER_QUEUES,
    "background_task_completedtask",
    "django_q_task",
    "django_celery_results_taskresult",
    "django_celery_results_groupresult",
    "django_celery_results_chordcounter",
    "django_celery_beat_periodictasks",  # Has only the time of the schedule's last change.
)
_FIXED_TABLES = frozenset(
    {
        "django_session",
        "django_admin_log",
        "wagtailcore_pagelogentry",
        "wagtailcore_modellogentry",
        "wagtailsearch_indexentry_fts",  # Triggers copy the index entries to this virtual table.
        "raft_undo_job",
        MIGRATIONS_TABLE,
        KEYS_TABLE,  # Processes cache a key's shard forever, and later rows depend on it.
        *_TASK_TABLES,
        *LOCK_TABLES,
        *TRANSIENT_TABLES,
        *HOSTING_TABLES,
        CHUNK_TABLE,
        UNUSED_TABLE,
    }
)


def never_undone_tables() -> frozenset[str]:
    """Return the case-folded names of the tables that an undo leaves alone.

    The chunks of uploads are among them, because they return only as a part of their file.
    """
    caches = []
    for config in settings.CACHES.values():
        with suppress(ImportError):
            backend = import_string(config.get("BACKEND", ""))
            if isinstance(backend, type) and issubclass(backend, DatabaseCache):
                caches.append(config.get("LOCATION", ""))
    # Importing the base class of session models would fail unless their app is installed.
    sessions = [
        model._meta.db_table
        for model in apps.get_models()
        if hasattr(model, "get_session_store_class")
    ]
    return _FIXED_TABLES.union(map(fold_case, [*caches, *sessions]))
