"""Speeds up the flush after a transactional test by restoring content types and permissions.

Recreating them for all apps took more than half the time of such tests.
"""

from __future__ import annotations

from unittest import mock

import pytest
from django.apps import apps
from django.core.management.sql import emit_post_migrate_signal
from django.db import connections
from django.test import TransactionTestCase

TABLES = ("django_content_type", "auth_permission")


@pytest.fixture(scope="session", autouse=True)
def quick_flush():
    saved: dict[str, dict[str, list[tuple]]] = {}
    flush_tables = TransactionTestCase._fixture_teardown

    def restore_rows(verbosity, interactive, alias):
        with connections[alias].cursor() as cursor:
            if alias not in saved:
                emit_post_migrate_signal(verbosity, interactive, alias)
                saved[alias] = {t: cursor.execute(f"SELECT * FROM {t}").fetchall() for t in TABLES}
                return
            apps.get_model("contenttypes.ContentType").objects.clear_cache()
            for table, rows in saved[alias].items():
                marks = ", ".join([f"({', '.join(['%s'] * len(rows[0]))})"] * len(rows))
                cursor.execute(f"INSERT INTO {table} VALUES {marks}", [v for r in rows for v in r])

    def teardown(test):
        with mock.patch(
            "django.core.management.commands.flush.emit_post_migrate_signal", restore_rows
        ):
            flush_tables(test)

    with mock.patch.object(TransactionTestCase, "_fixture_teardown", teardown):
        yield
