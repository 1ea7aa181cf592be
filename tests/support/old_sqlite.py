"""Run pytest or another module, and its subprocesses, on the oldest SQLite that raftdjango supports.

    python -m tests.support.old_sqlite LIBRARY [pytest's arguments]
    python -m tests.support.old_sqlite LIBRARY --module MODULE [the module's arguments]

This file is also the pytest plugin that deselects the tests that cannot pass on that version.
"""

from __future__ import annotations

import os
import re
import sqlite3
import sys
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest

EXCLUDED = {
    "Their own SQL has RETURNING or STRICT": [
        "test_unnoticed_lock_loss_conflicts_only_if_a_key_is_taken[by_sql]",
        "test_a_query_is_stopped_before_sqlite_has_gathered_its_rows",
        "test_replay_never_commits_a_random_value_other_than_returned",
        "test_keys_returned_by_raw_sql_conflict_instead_of_changing",
        "test_raw_sql_gives_the_same_results_as_stock_sqlite[names]",
        "test_raw_sql_gives_the_same_results_as_stock_sqlite[returning ",
        "test_raw_sql_gives_the_same_results_as_stock_sqlite[strict]",
        "test_replayed_blocks_equal_a_serial_run",
        "test_captured_writes_give_returning_rows_rowcount_and_lastrowid",
        "test_returned_keys_survive_yields_to_writers_of_other_rows",
        "test_update_depending_on_more_than_the_row_replicates_as_rows",
    ],
    "Their own SQL has DROP COLUMN": [
        "test_transaction_is_replayed_after_a_column_change",
        "test_blind_update_uses_the_current_columns",
        "test_column_change_records_a_reset_but_new_index_does_not",
        "test_schema_change_just_before_locking_is_picked_up",
        "test_failures_in_a_table_created_by_the_transaction_are_confirmed",
    ],
    "Without RETURNING, Django's bulk_create() sets no keys": [
        "test_a_field_keeps_its_own_placeholder_beside_the_key[bulk]",
        "test_unnoticed_lock_loss_conflicts_only_if_a_key_is_taken[by_bulk_create]",
        "test_unnoticed_lock_loss_conflicts_only_if_a_key_is_taken[by_upsert]",
        "test_a_transaction_that_yields_keeps_its_keys[bulk-",
        "test_a_transaction_that_yields_keeps_its_keys[by_proxy-",
        "test_a_transaction_that_yields_keeps_its_keys[create-bulk]",
        "test_bulk_create_and_many_to_many_get_one_key_for_each_row",
        "test_flush_is_sent_as_statements",
        "test_keys_continue_after_an_explicit_key",
        "test_keys_are_consecutive_across_all_kinds_of_insert",
        "test_mixed_bulk_create_leaves_given_keys_alone",
        "test_others_can_write_between_chunks_and_see_no_staged_rows",
        "test_pruned_chunks_are_sent_again_with_the_same_keys",
        "test_rows_of_several_tables_keep_their_order",
        "test_returned_keys_survive_a_yield[by_bulk_create]",
        "test_returned_keys_survive_a_yield[by_upsert]",
        "test_watching.py::TestAsInProduction::test_every_kind_of_write_is_reported",
        "test_watching.py::TestInTestCase::test_every_kind_of_write_is_reported",
    ],
    "Without RETURNING, Django's save() does not read what the database has computed": [
        "test_a_failed_constraint_does_not_replay_a_write_whose_result_would_differ",
        "test_replay_keeps_the_time_that_the_transaction_saw",
        "test_database_defaults_and_generated_columns_are_returned",
        "test_database_time_is_sent_as_a_value",
    ],
    "RENAME COLUMN corrupts the generated column of another table: raftdjango.W036": [
        "test_a_renamed_table_keeps_its_triggers",
    ],
    "serialize() would run in the newer library": ["test_deserialize_is_rejected"],
}
"""Substrings of the ids of deselected tests, by reason."""


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    from raftdjango.integration.checks.databases import SQLITE_VERSION_MIN

    assert sqlite3.sqlite_version_info[:2] == SQLITE_VERSION_MIN, (
        f"this is {sqlite3.sqlite_version}"
    )
    names = [name for some in EXCLUDED.values() for name in some]
    excluded = [item for item in items if any(name in item.nodeid for name in names)]
    config.hook.pytest_deselected(items=excluded)
    items[:] = [item for item in items if item not in excluded]


def main(library: str, *arguments: str) -> None:
    # Python is linked against serialize() and deserialize(), which the old library does not have.
    # So Python's usual library is loaded too, after the old one.
    own = re.search(r"/\S*libsqlite3\.so\S*", Path("/proc/self/maps").read_text())
    assert own, "SQLite is built into this Python, so another version cannot take its place"
    environment = os.environ | {"LD_PRELOAD": f"{Path(library).resolve(strict=True)} {own[0]}"}
    if arguments[:1] == ("--module",):
        command = arguments[1:]
    else:
        command = ("pytest", "-p", "tests.support.old_sqlite", *arguments)
    os.execve(sys.executable, [sys.executable, "-m", *command], environment)


if __name__ == "__main__":
    main(*sys.argv[1:])
