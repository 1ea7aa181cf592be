"""The imports that forked processes inherit.

Each process has its own settings, so a module that reads them on import cannot be preloaded.
"""

from __future__ import annotations

import gc
import os
from contextlib import suppress
from importlib import import_module

MODULES = (
    "celery.apps.beat",
    "celery.apps.worker",
    "celery.bin.celery",
    "celery.concurrency.prefork",
    "celery.worker.consumer",
    "django.contrib.admin.templatetags.admin_list",
    "django.contrib.admindocs.views",
    "django.contrib.auth.hashers",
    "django.contrib.auth.management",
    "django.contrib.messages.middleware",
    "django.contrib.sessions.backends.db",
    "django.core.management.commands.makemigrations",
    "django.core.management.commands.migrate",
    "django.test",
    "docutils.core",
    "docutils.parsers.rst.states",
    "docutils.writers.html4css1",
    "kombu.transport.redis",
    "packaging.specifiers",
    "uvloop",
    "raftdjango.backends.sqlite3.base",
    "raftdjango.backends.sqlite3.compiler",
    "raftdjango.cache",
    "raftdjango.events",
    "raftdjango.hosting.systemd.commands",
    "raftdjango.hosting.systemd.proxy_units",
    "raftdjango.management.commands.raftnode",
    "raftdjango.middleware",
    "raftdjango.integration.migration_analysis.steps",
    "raftdjango.node.member",
    "raftdjango.node.replica.node",
    "raftdjango.ops.autobackup.retention",
    "raftdjango.ops.backups.catalog",
    "raftdjango.ops.history.counting",
    "raftdjango.ops.history.window",
    "raftdjango.ops.missing_rows.migrating",
    "raftdjango.ops.repair.resync",
    "raftdjango.ops.restore.releases",
    "raftdjango.integration.patches.table",
    "raftdjango.settings.minimums",
    "raftdjango.init.child.settings",  # Keep it last, because it notes the modules imported so far.
)

os.environ.pop("DJANGO_SETTINGS_MODULE", None)
gc.disable()

for name in MODULES:
    with suppress(ModuleNotFoundError):  # Not every environment has the optional packages.
        import_module(name)

# Otherwise the garbage collector of each forked process would scan all preloaded objects.
gc.freeze()
gc.enable()
