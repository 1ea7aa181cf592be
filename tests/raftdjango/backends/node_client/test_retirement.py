"""A release may write only if the database shows that the release has not been retired."""

import sqlite3
from contextlib import closing

import pytest

from raftdjango.backends.node_client.retirement import check_can_write
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.system_tables.site_tables import RETIRED_TABLE


def test_missing_table_allows_writes_but_an_unreadable_table_does_not():
    def query(sql, parameters):
        return database.execute(sql, parameters).fetchall()

    with closing(sqlite3.connect(":memory:")) as database:
        check_can_write("old", query)
        database.execute(f"CREATE TABLE {RETIRED_TABLE} AS SELECT 'old' AS id")
        check_can_write("new", query)
        with pytest.raises(ClusterUnavailable):
            check_can_write("old", query)
        database.set_progress_handler(lambda: True, 1)
        with pytest.raises(sqlite3.OperationalError, match="interrupted"):
            check_can_write("old", query)
