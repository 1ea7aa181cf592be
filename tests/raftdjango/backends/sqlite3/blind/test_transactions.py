"""Transactions with one statement by primary key, and rows read with `select_for_update()`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, connection, transaction
from django.test.utils import CaptureQueriesContext

from raftdjango.backends.sqlite3.compiler import SQLInsertCompiler
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from tests.support.backend.blind_models import (
    NamedKey,
    PairKey,
    Place,
    RandomKey,
    Restaurant,
    Visit,
)
from tests.support.backend.blind_support import both_ways, committed, overtake

if TYPE_CHECKING:
    from collections.abc import Callable

# -- blocks ---------------------------------------------------------------------------------------


@committed
def test_last_of_two_single_statement_transactions_wins() -> None:
    NamedKey.objects.create(name="k")
    with transaction.atomic():
        NamedKey.objects.filter(pk="k").update(value="mine")
        overtake(lambda: NamedKey.objects.filter(pk="k").update(value="theirs"))
    assert NamedKey.objects.get().value == "mine"


@committed
def test_changed_row_count_is_a_conflict() -> None:
    NamedKey.objects.create(name="k")
    with pytest.raises(TransactionConflict), transaction.atomic():
        assert NamedKey.objects.filter(pk="k").update(value="mine") == 1
        overtake(lambda: NamedKey.objects.filter(pk="k").delete())
    assert not NamedKey.objects.exists()


@committed
def test_transaction_continues_after_a_write_that_matches_no_row(proposed: list[list[str]]) -> None:
    NamedKey.objects.create(name="k")
    proposed.clear()
    with transaction.atomic():
        assert list(RandomKey.objects.all()) == []
        with transaction.atomic():
            assert NamedKey.objects.filter(pk="other").update(value="1") == 0
            NamedKey.objects.create(name="other")
        assert NamedKey.objects.filter(pk="k").delete() == (1, {"backend.NamedKey": 1})
        assert NamedKey.objects.filter(pk="none").delete() == (0, {})
    assert [named.pk for named in NamedKey.objects.all()] == ["other"]
    assert proposed == [["Insert", "Delete"]]


@committed
def test_duplicate_value_fails_only_its_statement():
    NamedKey.objects.create(name="taken")
    with transaction.atomic():
        place = Place.objects.create(name="before")
        with pytest.raises(IntegrityError), transaction.atomic():
            NamedKey.objects.create(name="taken")
        NamedKey.objects.create(name="after")
    assert Place.objects.get() == place
    assert {named.pk for named in NamedKey.objects.all()} == {"taken", "after"}


@committed
def test_a_failed_constraint_does_not_replay_a_write_whose_result_would_differ():
    """An insert that uses `db_default=Now()` would also give a different result in a replay."""
    NamedKey.objects.create(name="k")
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("UPDATE backend_namedkey SET value = hex(randomblob(8)) RETURNING value")
        (value,) = cursor.fetchone()
        with pytest.raises(IntegrityError), transaction.atomic():
            NamedKey.objects.create(name="k")
    assert NamedKey.objects.get().value == value


@committed
def test_a_block_that_changed_no_row_proposes_nothing(proposed: list[list[str]]) -> None:
    with transaction.atomic():
        assert NamedKey.objects.filter(pk="k").update(value="1") == 0
    assert proposed == []


@committed
def test_without_a_majority_a_block_that_found_no_row_does_not_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def refresh(*args: Any, **kwargs: Any) -> int:
        raise ClusterUnavailable("no majority")

    monkeypatch.setattr(type(connection.replication.client), "refresh", refresh)
    with pytest.raises(ClusterUnavailable), transaction.atomic():
        NamedKey.objects.filter(pk="k").update(value="1")


# -- select_for_update --------------------------------------------------------------------------


def locked(read: Callable[[], Any], monkeypatch: pytest.MonkeyPatch) -> set[tuple[str, Any]]:
    """Return the table and key of each row that the transaction locks."""
    seen: set[tuple[str, Any]] = set()
    original = WriteLock.acquire_rows

    def acquire_rows(self: WriteLock, rows: Any, *args: Any, **kwargs: Any) -> Any:
        seen.update((row.table.removeprefix("backend_"), row.key) for row in rows)
        return original(self, rows, *args, **kwargs)

    with monkeypatch.context() as patch, transaction.atomic():
        patch.setattr(WriteLock, "acquire_rows", acquire_rows)
        read()
    return seen


@committed
def test_select_for_update_locks_the_rows_that_the_query_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    names = [Place.objects.create(name=name).pk for name in "abcd"]
    PairKey.objects.create(left=1, right="r")
    restaurant = Restaurant.objects.create(name="e").pk
    visit = Visit.objects.create(place_id=names[0]).pk
    lonely = Visit.objects.create(place=None).pk
    places = Place.objects.select_for_update()

    def rows(query: Any) -> set[tuple[str, Any]]:
        return locked(lambda: list(query), monkeypatch)

    assert rows(places.filter(name__in="ab")) == {("place", (key,)) for key in names[:2]}
    assert rows(places.order_by("-name")[1:3]) == {("place", (key,)) for key in names[2:]}
    assert rows(places.filter(name="a").values_list("name")) == {("place", (names[0],))}
    assert rows(places.filter(name="a").iterator()) == {("place", (names[0],))}
    assert rows(places.none()) == set()
    assert locked(lambda: places.filter(name="a").exists(), monkeypatch) == {("place", (names[0],))}
    assert rows(places.filter(visit=visit)) == {("place", (names[0],)), ("visit", (visit,))}
    assert locked(lambda: places.count(), monkeypatch) == set()
    assert locked(lambda: places.get(name="c"), monkeypatch) == {("place", (names[2],))}
    assert rows(PairKey.objects.select_for_update()) == {("pairkey", (1, "r"))}
    assert rows(Restaurant.objects.select_for_update()) == {
        ("restaurant", (restaurant,)),
        ("place", (restaurant,)),
    }
    assert rows(Visit.objects.select_for_update().select_related("place")) == {
        ("visit", (visit,)),
        ("visit", (lonely,)),
        ("place", (names[0],)),
    }
    of_a = Visit.objects.filter(place__name="a")
    assert rows(of_a.select_for_update()) == {("visit", (visit,)), ("place", (names[0],))}
    assert rows(of_a.select_for_update(of=("self",))) == {("visit", (visit,))}
    assert rows(Place.objects.filter(name="a")) == set()


@committed
def test_a_row_read_for_update_that_was_changed_is_a_conflict() -> None:
    Place.objects.create(name="a")
    other = Place.objects.create(name="b")
    with pytest.raises(TransactionConflict), transaction.atomic():
        Place.objects.select_for_update().get(name="a")
        Place.objects.filter(name="b").update(name="c")
        overtake(lambda: Place.objects.filter(name="a").update(name="z"))
    assert Place.objects.get(pk=other.pk).name == "b"


@both_ways
def test_a_combined_query_may_be_for_update_as_on_stock_sqlite(_database: None) -> None:
    made = {Place.objects.create(name=name) for name in "ab"}
    query = Place.objects.select_for_update()
    with transaction.atomic():
        assert set(query.filter(name="a").union(query.filter(name="b"))) == made


@committed
def test_for_update_does_not_count_as_two_queries() -> None:
    with transaction.atomic(), CaptureQueriesContext(connection) as queries:
        list(Place.objects.select_for_update())
    assert len(queries) == 1


@committed
def test_all_of_a_bulk_create_is_prepared_before_it_takes_the_write_lock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    locked: list[bool] = []
    original = SQLInsertCompiler.prepare_value

    def prepare_value(self: Any, field: Any, value: Any) -> Any:
        locked.append(connection.replication.has_write_lock)
        return original(self, field, value)

    monkeypatch.setattr(SQLInsertCompiler, "prepare_value", prepare_value)
    rows = [NamedKey(name=f"{number:04}", value=f"of {number}") for number in range(1200)]
    NamedKey.objects.bulk_create(rows, batch_size=300)
    assert len(locked) == 2 * len(rows)
    assert not any(locked)
    stored = NamedKey.objects.order_by("name").values_list("name", "value")
    assert list(stored) == [(row.name, row.value) for row in rows]


@committed
def test_objects_of_a_failed_bulk_create_are_saved_with_current_values() -> None:
    Place.objects.create(name="0")
    rows = [Place(name=str(number)) for number in range(1001)]
    with pytest.raises(IntegrityError):
        Place.objects.bulk_create(rows)
    for row in rows:
        row.name = f"new {row.name}"
    rows[-1].save()
    Place.objects.bulk_create(rows[:-1])
    assert Place.objects.filter(name__startswith="new").count() == len(rows)
