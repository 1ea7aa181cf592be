"""`raftctl history` suggests only tables that `restore --missing-rows` accepts."""

from __future__ import annotations

from tests.raftdjango.applier.replica import sql
from tests.raftdjango.ops.archives import Shop
from tests.raftdjango.ops.commands import raftctl


def test_a_full_text_table_is_listed_but_not_suggested(shop: Shop) -> None:
    shop.order(clock="10:00")
    shop.write(sql("CREATE VIRTUAL TABLE Search USING fts5(body)"))
    shop.write(sql("INSERT INTO Search (rowid, body) VALUES (1, 'an order')"))
    deletion = shop.write(sql("DELETE FROM shop_order"), sql("DELETE FROM Search"), clock="10:03")
    shop.flush()

    output = raftctl("history", "2025-06-02 10:03")
    assert "Search" in output
    assert f"--as-of {deletion - 1} --missing-rows shop_order\n" in output
