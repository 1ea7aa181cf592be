"""The counts of a change are exact where the log allows that, and are marked where it does not."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from raftdjango.formats.entries import (
    BlindDelete,
    BlindInsert,
    ChangeWhere,
    Delete,
    Insert,
    InsertStaged,
    Stage,
    Update,
    ValidatedRead,
    row_digest,
)
from raftdjango.ops.history import collecting, writes
from raftdjango.ops.history.changes import TableCount
from raftdjango.ops.history.counting import Tally
from tests.raftdjango.node.applier.replica import sql
from tests.raftdjango.ops.archives import LINE, ORDER
from tests.raftdjango.ops.history.requests import Request, found, set_total

CREATE = BlindInsert(ORDER, (1,), (10,), returning=(0,), without_key=True)
SET_LAST_FOUR = ChangeWhere(ORDER, (1,), 'SET "total" = 1 WHERE "id" > 6', ())
FEWER = {"may_be_fewer": True}
MORE = {"may_be_more": True}


def update(key, old=10, new=11):
    return Update(ORDER, (key,), row_digest((key, old)), ((1, new),) if old != new else ())


def delete(key, total=10):
    return Delete(ORDER, (key,), row_digest((key, total)))


def remove(*keys):
    return BlindDelete(ORDER, tuple((key,) for key in keys))


CASES = {
    "saved twice": ([[update(1), update(1, 11, 12)], [set_total(1)]], TableCount(0, 1)),
    "saved without a change": ([[update(1, 10, 10)]], None),
    "only read": ([[ValidatedRead(ORDER, (1,), row_digest((1, 10)))]], None),
    "inserted and updated": ([[Insert(ORDER, (20, 10))], [update(20)]], TableCount(1)),
    "created and updated": ([[CREATE, CREATE], [set_total(12)]], TableCount(2)),
    "created and deleted": ([[CREATE], [remove(11)]], None),
    "updated and deleted": ([[update(1), delete(1, 11)]], TableCount(0, 0, 1)),
    "replaced": ([[delete(1), Insert(ORDER, (1, 5))]], TableCount(0, 1)),
    "blind, without a match": ([[set_total(77)], [remove(77)]], None),
    "blind, with some matches": ([[remove(1, 2, 77)]], TableCount(0, 0, 2)),
    "blind, but not last": ([[remove(1, 77), CREATE]], TableCount(1, 0, 2, **FEWER)),
    "blind, twice": ([[remove(1), set_total(77)]], TableCount(0, 0, 1, **FEWER)),
    "by condition": ([[SET_LAST_FOUR]], TableCount(0, 4)),
    "by condition, no match": (
        [[replace(SET_LAST_FOUR, sql='SET "total" = 1 WHERE "id" > 50')]],
        None,
    ),
    "by condition, then insert": ([[SET_LAST_FOUR], [CREATE]], TableCount(1, 4)),
    "by condition and key": ([[SET_LAST_FOUR], [set_total(7)]], TableCount(0, 5, **FEWER)),
    "by condition, not last": ([[SET_LAST_FOUR, CREATE]], TableCount(1, **MORE)),
    "statement": ([[sql("DELETE FROM main.[shop_order] WHERE id < 4")]], TableCount(0, 0, 3)),
    "statement with WITH": (
        [[sql("WITH a AS (SELECT 1) UPDATE OR IGNORE shop_order SET total = 0")]],
        TableCount(**MORE),
    ),
    "statements": (
        [[sql("DELETE FROM shop_order WHERE id = 1"), sql("UPDATE shop_order SET total = 0")]],
        TableCount(0, 9, **MORE),
    ),
    "REPLACE": ([[sql("REPLACE INTO shop_order VALUES (2, 0), (20, 0)")]], TableCount(2, **MORE)),
    "index": ([[sql("CREATE INDEX a ON shop_order (total)")]], None),
    "new column": ([[sql("ALTER TABLE shop_order ADD paid")]], TableCount(schema="altered")),
    "rebuilt": (
        [
            [
                sql("CREATE TABLE new__order (id integer PRIMARY KEY, total)"),
                sql("INSERT INTO new__order SELECT * FROM shop_order"),
                sql("DROP TABLE shop_order"),
                sql("ALTER TABLE new__order RENAME TO shop_order"),
            ]
        ],
        TableCount(schema="altered"),
    ),
    "dropped": ([[sql("DROP TABLE shop_order")]], TableCount(schema="dropped")),
}


@pytest.mark.parametrize(("commits", "expected"), CASES.values(), ids=CASES)
def test_operations(shop, commits, expected):
    shop.order(10)
    request = Request()
    indexes = [request.write(shop, *operations) for operations in commits]
    change = found(shop, indexes[0])
    assert change.commits == {"default": indexes}
    assert change.tables == ({"shop_order": expected} if expected else {})


def test_entries_that_were_not_applied_do_not_count(shop):
    request = Request()
    request.write(shop, CREATE, BlindInsert(LINE, (1,), (99,), without_key=True))
    applied = request.write(shop, CREATE)
    repeated = shop.command(CREATE)
    once = shop.apply(repeated, repeated).index - 1
    assert found(shop, applied).commits == {"default": [applied]}
    assert found(shop, applied).tables == found(shop, once).tables == {"shop_order": TableCount(1)}
    assert found(shop, once).commits == {"default": [once]}


def test_staged_rows(shop):
    shop.apply(Stage(1, ((1, 10), (2, 10), (3, 10))))
    index = shop.write(InsertStaged(ORDER, 1, 3))
    assert found(shop, index).tables == {"shop_order": TableCount(3)}


@pytest.mark.parametrize("large_bytes", [1, 10**9], ids=["in parts", "whole"])
def test_runs(shop, monkeypatch, large_bytes):
    monkeypatch.setattr(writes, "LARGE_BYTES", large_bytes)
    shop.order(600)
    inserts = [Insert(ORDER, (key, 10)) for key in range(601, 1201)]
    updates = map(update, range(1, 701))
    index = Request().write(shop, *inserts, *updates, remove(1, 5000))
    assert found(shop, index).tables == {"shop_order": TableCount(600, 600, 1, **FEWER)}


def test_memory_for_keys_is_limited(shop, monkeypatch):
    monkeypatch.setattr(collecting, "Tally", lambda: Tally(keys_max=2))
    shop.order(3)
    index = shop.write(update(1), update(2), update(3), update(3, 11, 12))
    assert found(shop, index).tables == {"shop_order": TableCount(0, 4, **FEWER)}


@pytest.mark.parametrize("seed", range(10))
def test_counts_agree_with_the_database(shop, seed):
    """An unmarked count is the difference between the states, and a marked one is no smaller."""
    generator = random.Random(seed)
    before = dict(shop.states[shop.order(6)]["shop_order"])
    request = Request()
    for total in range(100, 106):
        key = generator.randint(1, 8)
        operations = [CREATE, set_total(key, total=total), remove(key)]
        if seed % 2:
            operations.append(ChangeWhere(ORDER, (1,), f'SET "total" = {total} WHERE "id" > 4', ()))
            operations.append(remove(key, key + 1))
        index = request.write(shop, generator.choice(operations))
    after = dict(shop.states[index]["shop_order"])
    updated = sum(before[key] != after[key] for key in before.keys() & after.keys())
    actual = len(after.keys() - before.keys()), updated, len(before.keys() - after.keys())

    count = found(shop, index).tables.get("shop_order", TableCount())
    if count.may_be_fewer:
        assert seed % 2
        assert all(listed >= rows for listed, rows in zip(count[:3], actual, strict=True))
    else:
        assert count[:3] == actual
