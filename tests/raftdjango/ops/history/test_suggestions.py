"""`raftctl history` suggests the tables with which `restore --missing-rows` undoes a deletion."""

from __future__ import annotations

import pytest

from tests.raftdjango.applier.replica import sql
from tests.raftdjango.ops.archives import Shop
from tests.raftdjango.ops.commands import history_text


def test_a_full_text_table_is_listed_but_not_suggested(shop: Shop) -> None:
    shop.order(clock="10:00")
    shop.write(sql("CREATE VIRTUAL TABLE Search USING fts5(body)"))
    shop.write(sql("INSERT INTO Search (rowid, body) VALUES (1, 'an order')"))
    deletion = shop.write(sql("DELETE FROM shop_order"), sql("DELETE FROM Search"), clock="10:03")
    shop.flush()

    output = history_text("2025-06-02 10:03")
    assert "Search" in output
    assert f"--deleted-by {deletion} --missing-rows shop_order\n" in output


@pytest.mark.parametrize(
    ("columns_by_table", "expected"),
    [
        ({"a": "x", "b": "x REFERENCES a", "c": "x REFERENCES b"}, "a"),
        ({"a": "x", "b": "x REFERENCES a ON DELETE SET NULL"}, "a b"),
        ({"a": "x REFERENCES b", "b": "x REFERENCES a", "c": "x"}, "a b c"),
        (
            {
                "django_admin_log": "content_type_id REFERENCES django_content_type",
                "django_content_type": "x",
            },
            "admin.LogEntry contenttypes.ContentType",
        ),
    ],
    ids=["cascade", "SET NULL in the schema", "cycle", "SET_NULL in a model"],
)
def test_a_table_is_omitted_only_if_the_restore_reaches_it(shop, columns_by_table, expected):
    shop.order(clock="10:00")
    for table, column in columns_by_table.items():
        shop.write(sql(f"CREATE TABLE {table} (id integer PRIMARY KEY, {column})"))
    shop.write(*(sql(f"INSERT INTO {table} VALUES (1, NULL)") for table in columns_by_table))
    shop.write(*(sql(f"DELETE FROM {table}") for table in columns_by_table), clock="10:03")
    shop.flush()

    assert f"--missing-rows {expected}\n" in history_text("2025-06-02 10:03")
