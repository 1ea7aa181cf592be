"""Keys are assigned before rows are written, and a key that is taken costs no row."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any

import pytest
from django import VERSION
from django.db import IntegrityError, connection, connections, transaction

from raftdjango.backends.sqlite3.statements import keys
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from tests.backend.blind_models import (
    OnlyKey,
    Place,
    Visit,
)
from tests.backend.blind_support import both_ways, committed, overtake

if TYPE_CHECKING:
    from collections.abc import Callable


@both_ways
def test_a_row_that_is_created_later_has_the_higher_key(
    leased: Callable[..., None], _database: None
) -> None:
    """The applier chooses those of single rows, and a block knows what its machine shows."""
    leased(place=range(500, 600))
    keys = [Place.objects.create(name=str(number)).pk for number in range(2)]
    with transaction.atomic():
        keys += [Place.objects.create(name=name).pk for name in ("2", "3")]
    keys.append(Place.objects.create(name="4").pk)
    with transaction.atomic():
        keys += [Place.objects.create(name=name).pk for name in ("5", "6", "7", "8")]
    assert keys == sorted(set(keys))
    assert keys[2:4] == [500, 501]


@committed
def test_in_a_block_rows_of_all_ways_have_keys_in_order(leased: Callable[..., None]) -> None:
    """Also where keys are left of those that the block was given for the rows before."""
    leased(place=range(500, 5000))
    keys = []
    with transaction.atomic(), connection.cursor() as cursor:
        for number in range(8):
            keys += [Place.objects.create(name=f"{number} {name}").pk for name in "abc"]
            cursor.execute("INSERT INTO backend_place (name) VALUES (%s)", [f"{number} raw"])
            keys.append(cursor.lastrowid)
    assert keys == sorted(set(keys))


@both_ways
def test_keys_of_bulk_create(leased: Callable[..., None], _database: None) -> None:
    leased(place=range(500, 600))
    rows = Place.objects.bulk_create([Place(name=name) for name in "abc"])
    # Since Django 6.1 it is no block, but one statement of which the applier chooses the keys.
    first = 500 if VERSION < (6, 1) else 1
    assert [row.pk for row in rows] == [first, first + 1, first + 2]
    assert dict(Place.objects.values_list("name", "pk")) == {row.name: row.pk for row in rows}
    mixed = [Place(name="d"), Place(pk=700, name="e"), Place(name="f")]
    Place.objects.bulk_create(mixed)
    assert len({row.pk for row in mixed}) == 3


@committed
def test_at_level_1_a_single_row_gets_a_leased_key(
    leased: Callable[..., None], monkeypatch: pytest.MonkeyPatch, proposed: list[list[str]]
) -> None:
    """A node of the former release would choose another one."""
    monkeypatch.setattr(type(connection.replication.client), "level", lambda self: 1)
    leased(place=range(500, 600))
    proposed.clear()
    assert [Place.objects.create(name=name).pk for name in "ab"] == [500, 501]
    assert proposed == [["Insert"], ["Insert"]]


@both_ways
def test_inside_a_block_chosen_keys_are_skipped(
    leased: Callable[..., None], proposed: list[list[str]], _database: None
) -> None:
    leased(place=range(500, 510))
    proposed.clear()
    with transaction.atomic():
        Place.objects.create(pk=501, name="chosen")
        keys = [Place.objects.create(name=str(number)).pk for number in range(3)]
    assert keys == [500, 502, 503]
    assert len(proposed) == 1


@committed
def test_rows_of_its_own_lie_where_the_next_lease_would(proposed: list[list[str]]) -> None:
    """The block chose their keys, as others might, and the lease knows nothing of them."""
    last = Place.objects.create(name="last").pk
    proposed.clear()
    with transaction.atomic():
        Place.objects.bulk_create([Place(pk=last + n, name=f"{n}") for n in range(1, 50)])
        assert Place.objects.create(name="next").pk == last + 50
        assert Place.objects.create(name="and next").pk == last + 51
    assert set(proposed[0]) == {"Insert"}, "none was chosen without a lease"


@both_ways
def test_no_row_is_ignored_because_of_a_key_that_was_drawn_for_it(
    leased: Callable[..., None], _database: None
) -> None:
    """INSERT OR IGNORE would not even tell of the collision."""
    Place.objects.create(pk=501, name="chosen")
    leased(place=range(490, 530))
    Place.objects.bulk_create([Place(name=name) for name in "abc"], ignore_conflicts=True)
    assert Place.objects.count() == 4


@both_ways
def test_a_unique_field_that_collides_is_not_drawn_again(
    proposed: list[list[str]], _database: None
) -> None:
    Place.objects.create(name="a")
    proposed.clear()
    with pytest.raises(IntegrityError, match="name"):
        Place.objects.create(name="a")
    assert len(proposed) == 1


@committed
def test_while_the_write_lock_is_held_a_lease_is_not_waited_for_as_long_as_a_commit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[float] = []

    def lease_keys(
        self: Any, table: str, count: int, *, timeout_s: float, above: int = 0, **others: Any
    ) -> range:
        asked.append(timeout_s)
        raise ClusterUnavailable("no majority")

    Place.objects.create(name="a")
    with transaction.atomic():
        Place.objects.filter(name="a").update(name="b")
        monkeypatch.setattr(type(connection.replication.client), "lease_keys", lease_keys)
        place = Place.objects.create(name="c")
        guests = OnlyKey.objects.bulk_create([OnlyKey() for _ in range(100)])
    assert max(asked) < get_settings().commit_timeout_s
    assert Place.objects.get(name="c").pk == place.pk
    assert len({guest.pk for guest in guests}) == 100


@committed
def test_a_single_row_needs_no_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(type(connection.replication.client), "lease_keys")
    assert Place.objects.create(name="a").pk
    with transaction.atomic(), pytest.raises(AttributeError):
        Place.objects.create(name="b")


@committed
def test_keys_chosen_under_the_lock_lie_behind_all_leased_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def lease_keys(*args: Any, **kwargs: Any) -> range:
        raise ClusterUnavailable("no majority")

    leased = Place.objects.create(name="a").pk + 1000
    consensus = connection.replication.client.consensus
    monkeypatch.setattr(type(connection.replication.client), "lease_keys", lease_keys)
    consensus.connection.execute(
        "REPLACE INTO raftdjango_key VALUES ('backend_place', ?)", [leased]
    )
    with transaction.atomic():
        Place.objects.filter(name="a").update(name="b")
        assert Place.objects.create(name="c").pk == leased
        assert Place.objects.create(name="d").pk == leased + 1


@committed
@pytest.mark.parametrize("in_sql", [False, True])
def test_of_two_that_choose_the_same_keys_one_is_a_conflict(
    monkeypatch: pytest.MonkeyPatch, *, in_sql: bool
) -> None:
    """Also when the row of the first is gone by then."""

    def lease_keys(*args: Any, **kwargs: Any) -> range:
        raise ClusterUnavailable("no majority")

    Visit.objects.create()
    Place.objects.create(name="a")
    monkeypatch.setattr(type(connection.replication.client), "lease_keys", lease_keys)
    given: list[int] = []

    def create(name: str) -> None:
        with transaction.atomic():
            Visit.objects.update(place=None)  # which takes the write lock
            if in_sql:
                with connection.cursor() as cursor:
                    cursor.execute("INSERT INTO backend_place (name) VALUES (%s)", [name])
                    given.append(cursor.lastrowid)
            else:
                given.append(Place.objects.create(name=name).pk)

    def others() -> None:
        create("theirs")
        Place.objects.get(name="theirs").delete()

    overtake(others)
    with pytest.raises(TransactionConflict):
        create("mine")
    create("mine, again")
    assert given[0] == given[1] < given[2]


@committed
def test_without_a_lease_the_table_may_be_named_in_any_case(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As a model may that Django does not manage."""
    leased = Place.objects.create(name="a").pk + 1000
    consensus = connection.replication.client.consensus
    consensus.connection.execute(
        "REPLACE INTO raftdjango_key VALUES ('backend_place', ?)", [leased]
    )
    with transaction.atomic():
        Place.objects.update(name="b")
        assert keys.behind_all(connection, "BACKEND_Place", "id") == leased
        keys.behind_all(connection, "backend_place", "id")
        assert connection.replication.transaction.block.keys_chosen == {"backend_place": leased}


@committed
def test_offered_keys_follow_each_other_and_an_insert_that_fails_uses_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    offered = iter(range(500, 600))
    client_type = type(connection.replication.client)
    monkeypatch.setattr(client_type, "offered_key", lambda *_, **__: next(offered))
    monkeypatch.setattr(client_type, "lease_keys", lambda *_, **__: pytest.fail("asked"))
    for name in "ab":
        with transaction.atomic():
            Place.objects.create(name=name)
            with pytest.raises(IntegrityError), transaction.atomic():
                Place.objects.create(name=name)
            Place.objects.create(name=name * 2)
    assert sorted(Place.objects.values_list("pk", flat=True)) == [500, 501, 502, 503]


@committed
def test_threads_that_create_at_once_never_lose_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """With blocks as a node gives them no key is drawn twice; no thread meets a collision."""
    client_type = type(connection.replication.client)
    lock, state = threading.Lock(), {"next": 1}

    def lease_keys(
        self: Any, table: str, count: int, *, timeout_s: float, above: int = 0, **others: Any
    ) -> range:
        with lock:
            first = state["next"]
            state["next"] += count + 3
        return range(first, first + count + 3)

    monkeypatch.setattr(client_type, "lease_keys", lease_keys)
    made: list[int] = []
    errors: list[BaseException] = []

    def create(worker: int) -> None:
        try:
            for number in range(10):
                key = Place.objects.create(name=f"{worker}-{number}").pk
                made.append(key)
                with transaction.atomic():
                    Place.objects.filter(pk=key).update(name=f"{worker}+{number}")
                    Visit.objects.create(place_id=key)
        except BaseException as error:
            errors.append(error)
        finally:
            connections.close_all()

    threads = [threading.Thread(target=create, args=(worker,)) for worker in range(6)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert len(set(made)) == 60
    assert set(Place.objects.values_list("pk", flat=True)) == set(made)
    assert Visit.objects.count() == 60


@committed
def test_a_row_that_is_created_in_the_midst_of_another(monkeypatch: pytest.MonkeyPatch) -> None:
    field = Place._meta.get_field("name")
    inner: list[int] = []

    def get_db_prep_save(value: Any, connection: Any) -> Any:
        inner.append(OnlyKey.objects.create().pk)
        return value

    with monkeypatch.context() as patch:
        patch.setattr(field, "get_db_prep_save", get_db_prep_save)
        Place.objects.create(name="a")
        with transaction.atomic():
            Place.objects.create(name="b")
    assert Place.objects.count() == 2
    assert len(set(inner)) == len(inner) >= 2


@committed
def test_a_block_asks_once_for_as_many_keys_as_the_last_one_took(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    asked: list[int] = []
    client = type(connection.replication.client)
    original = client.lease_keys

    def lease_keys(self: Any, table: str, count: int, **options: Any) -> range:
        asked.append(count)
        return original(self, table, count, **options)

    monkeypatch.setattr(client, "lease_keys", lease_keys)
    connection.replication.keys_taken.clear()
    for rows, expected in ((3, [1, 2]), (3, [3]), (1, [3]), (1, [1])):
        asked.clear()
        with transaction.atomic():
            for _ in range(rows):
                OnlyKey.objects.create()
        assert asked == expected
