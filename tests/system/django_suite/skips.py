"""The tests of Django's own suite that do not apply to this backend, by reason."""

from __future__ import annotations

from functools import cached_property

import django
from django.db.backends.sqlite3.base import DatabaseFeatures as StockFeatures

from raftdjango.backends.sqlite3.features import DatabaseFeatures

_FEWER_ROWS_FIT = {
    "bulk_create.tests.BulkCreateTests.test_explicit_batch_size_respects_max_batch_size",
}
if django.VERSION < (6, 0):
    _FEWER_ROWS_FIT.add(
        "backends.sqlite.test_operations.SQLiteOperationsTests.test_bulk_batch_size"
    )

_WHITE_BOX: dict[str, set[str]] = {}
if django.VERSION >= (6, 0):
    _FEWER_ROWS_FIT.add(
        "backends.sqlite.test_operations.SQLiteOperationsTests."
        "test_bulk_batch_size_respects_variable_limit"
    )
    _FEWER_ROWS_FIT.add(
        "backends.base.test_operations.DatabaseOperationTests.test_bulk_batch_size_limited"
    )
    _WHITE_BOX = {
        "Request bodies use raftdjango's temporary files, not the class that the test mocks": {
            "asgi.tests.ASGITest.test_read_body_thread",
        },
        "Test databases are files, never shared-cache memory": {
            "backends.sqlite.test_creation.TestDbSignatureTests."
            "test_setup_worker_connection_respects_test_database_name",
        },
        "A default of Now() is a parameter of the INSERT, so that the SQL names its column": {
            "bulk_create.tests.BulkCreateTests.test_db_default_field_excluded",
        },
        "The file that warns is ours, which passes `serialize` on": {
            "backends.base.test_creation.TestDbCreationTests.test_serialize_deprecation",
        },
    }
if django.VERSION >= (6, 1):
    _WHITE_BOX[
        "The project that it starts in a process of its own does not have the application"
    ] = {
        "migrations.test_loader.LoaderTests.test_loading_order_does_not_create_circular_dependency",
    }


SKIPS = {
    "FOR UPDATE is not in the SQL, since SQLite does not know it": {
        "select_for_update.tests.SelectForUpdateTests.test_for_update_after_from",
        # These tests lock rows with FOR UPDATE in raw SQL.
        "select_for_update.tests.SelectForUpdateTests.test_block",
        "select_for_update.tests.SelectForUpdateTests.test_nowait_raises_error_on_block",
        "select_for_update.tests.SelectForUpdateTests.test_raw_lock_not_available",
        "select_for_update.tests.SelectForUpdateTests.test_skip_locked_skips_locked_rows",
    },
    "Outside of a block select_for_update() gives the rows, as on Django's own SQLite backend": {
        "select_for_update.tests.SelectForUpdateTests.test_for_update_requires_transaction",
        "select_for_update.tests.SelectForUpdateTests."
        "test_for_update_requires_transaction_only_in_execution",
    },
    "A transaction that has not found a row never sees it later, as on Django's own SQLite backend": {
        "get_or_create.tests.UpdateOrCreateTransactionTests.test_creation_in_transaction",
    },
    "Keys are parameters of an INSERT, so that fewer rows fit": _FEWER_ROWS_FIT,
    "Rows of a table without a primary key have no name that is the same on every node": {
        "introspection.tests.IntrospectionTests.test_django_table_names",
        "migrations.test_operations.OperationTests.test_run_sql",
        "migrations.test_operations.OperationTests.test_run_sql_params",
        "migrations.test_operations.OperationTests.test_separate_database_and_state",
    },
    "JSON is asked of the library instead of the file: no cursor that could fail": {
        "backends.sqlite.test_features.FeaturesTests.test_supports_json_field_operational_error",
    },
    "It measures how long XML takes to read, no database, and fails on a busy machine": {
        "serializers.test_deserialization.TestDeserializer.test_crafted_xml_performance",
    },
    **_WHITE_BOX,
    "The backend's name is in the message": {
        "backends.sqlite.tests.Tests.test_check_database_version_supported",
    },
}


def leave_out() -> None:
    """Make Django skip these tests in addition to the tests that it always skips on SQLite."""
    skips = cached_property(
        lambda self: {**StockFeatures(self.connection).django_test_skips, **SKIPS}
    )
    skips.__set_name__(DatabaseFeatures, "django_test_skips")
    DatabaseFeatures.django_test_skips = skips  # type: ignore[assignment]
