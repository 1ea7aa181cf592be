"""Values that blind writes return: keys, columns that the database computes, and row counts."""

from __future__ import annotations

import datetime as dt
import sqlite3
import time
import uuid
from typing import TYPE_CHECKING

import django
import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F, Func, Subquery, TextField
from django.db.models.functions import Now
from django.utils import timezone

from tests.support.backend.blind_models import (
    Dated,
    Defaulted,
    Everything,
    NamedKey,
    OnlyKey,
    PairKey,
    Place,
    RandomKey,
    Restaurant,
    Stamped,
    Visit,
    Wrapped,
    WrappedKey,
)
from tests.support.backend.blind_support import both_ways, committed, overtake

if TYPE_CHECKING:
    pass

# -- returned keys and values -------------------------------------------------------------------


@committed
def test_primary_key_is_set_only_after_a_successful_insert() -> None:
    place = Place.objects.create(name="a")
    assert Place.objects.get(pk=place.pk) == place
    twin = Place(name="a")
    with pytest.raises(IntegrityError, match=r"UNIQUE.*backend_place\.name"):
        twin.save()
    assert twin.pk is None
    twin.name = "b"
    twin.save()
    assert twin.pk not in {None, place.pk}


@both_ways
def test_database_defaults_and_generated_columns_are_returned(
    proposed: list[list[str]], _database: None
) -> None:
    made = Defaulted.objects.create(name="a")
    assert (made.size, made.word) == (7, "it's")
    assert Defaulted.objects.create(name="b", size=9).size == 9
    if django.VERSION >= (6, 1):
        assert proposed == [["BlindInsert"], ["BlindInsert"]]
    row = Everything.objects.create(integer=4, raw_day=dt.date(2024, 5, 6))
    assert row.doubled == 8
    row.refresh_from_db()
    assert (row.doubled, row.raw_day) == (8, dt.date(2024, 5, 6))


@both_ways
def test_save_updates_a_generated_column(_database: None) -> None:
    """Django 6 fetches generated columns with UPDATE ... RETURNING."""
    row = Everything.objects.create(integer=4)
    row.integer = 5
    row.save()
    if django.VERSION >= (6, 0):
        assert row.doubled == 10
    assert Everything.objects.get().doubled == 10


@both_ways
@pytest.mark.parametrize("values", [{}, {"at": Now()}], ids=["db_default", "given"])
def test_database_time_is_sent_as_a_value(values, proposed, _database):
    # SQLite's clock has a resolution of one millisecond.
    before = timezone.now() - dt.timedelta(milliseconds=1)
    made = Dated.objects.create(name="a", **values)
    assert proposed == [["BlindInsert"]]
    assert before <= made.at == Dated.objects.get().at <= timezone.now()
    with connection.cursor() as cursor:
        cursor.execute("SELECT at = strftime('%Y-%m-%d %H:%M:%f', at) FROM backend_dated")
        assert cursor.fetchone() == (1,)


@both_ways
def test_rows_of_one_statement_get_one_time_unless_they_have_their_own(_database):
    own = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)
    later = Now() + dt.timedelta(days=1)
    Dated.objects.bulk_create([Dated(at=own), Dated(at=later), *[Dated() for _ in range(200)]])
    first, second, *others = Dated.objects.order_by("pk").values_list("at", flat=True)
    assert first == own
    assert len(set(others)) == 1
    assert second == others[0] + dt.timedelta(days=1)


TWICE = "date(%(expressions)s) || ' ' || strftime('%%%%H:%%%%M:%%%%f', %(expressions)s)"


@both_ways
@pytest.mark.parametrize("inside", ["subquery", "template"])
def test_now_has_one_value_throughout_a_statement(inside, _database):
    Dated.objects.create()
    for _ in range(20):  # Two clock readings may fall within the same millisecond.
        Dated.objects.create(
            name=Subquery(Dated.objects.annotate(now=Now()).values("now")[:1])
            if inside == "subquery"
            else Func(Now(), template=TWICE, output_field=TextField())
        )
    assert Dated.objects.filter(name=F("at")).count() == 20


@committed
def test_updates_and_deletes_take_the_time_as_a_value_too(proposed):
    old, future = (timezone.now() + dt.timedelta(days=days) for days in (-1, 1))
    first, second, _ = (Dated.objects.create(at=at) for at in (old, old, future))
    proposed.clear()
    assert Dated.objects.filter(pk=first.pk).update(at=Now()) == 1
    assert old < Dated.objects.get(pk=first.pk).at <= timezone.now()
    assert Dated.objects.filter(at__lte=Now()).update(name="past") == 2
    assert proposed == [["BlindUpdate"], ["ChangeWhere"]]
    assert Dated.objects.filter(at__gt=Now()).delete()[0] == 1
    assert set(Dated.objects.filter(name="past")) == set(Dated.objects.all()) == {first, second}


@committed
def test_replay_keeps_the_time_that_the_transaction_saw():
    def theirs():
        time.sleep(0.002)
        NamedKey.objects.update(value="theirs")

    NamedKey.objects.create(name="k")
    with transaction.atomic():
        made = Dated.objects.create(name="a")
        NamedKey.objects.filter(pk="k").update(value="mine")
        overtake(theirs)
    assert (Dated.objects.get().at, NamedKey.objects.get().value) == (made.at, "mine")


@both_ways
def test_auto_now_is_what_was_stored(proposed: list[list[str]], _database: None) -> None:
    stamped = Stamped.objects.create(name="a")
    assert proposed == [["BlindInsert"]]
    read = Stamped.objects.get()
    assert (read.changed, read.made) == (stamped.changed, stamped.made)
    stamped.save()
    assert Stamped.objects.get().changed == stamped.changed > read.changed


@both_ways
def test_fields_convert_the_keys_assigned_to_them(
    proposed: list[list[str]], _database: None
) -> None:
    made = WrappedKey.objects.create(name="a")
    assert isinstance(made.pk, Wrapped)
    assert WrappedKey.objects.get(pk=made.pk) == made
    assert proposed == [["BlindInsert"]]


@both_ways
def test_model_with_only_a_primary_key_is_inserted_blindly(
    proposed: list[list[str]], _database: None
) -> None:
    first, second = OnlyKey.objects.create(), OnlyKey.objects.create()
    assert first.pk != second.pk
    assert set(OnlyKey.objects.all()) == {first, second}
    assert proposed == [["BlindInsert"], ["BlindInsert"]]


@both_ways
def test_uuid_explicit_composite_and_inherited_keys_are_saved(_database: None) -> None:
    assert RandomKey.objects.get(pk=RandomKey.objects.create().pk).value == 0
    assert Place.objects.create(pk=4711, name="a").pk == 4711
    assert Place.objects.create(pk="4712", name="b").pk in {4712, "4712"}
    PairKey.objects.create(left=1, right="r")
    assert PairKey.objects.get(pk=(1, "r")).value == 0
    restaurant = Restaurant.objects.create(name="c", stars=3)
    assert Restaurant.objects.get(pk=restaurant.pk).stars == 3
    restaurant.stars = 4
    restaurant.save()
    assert Restaurant.objects.get(name="c").stars == 4


@both_ways
def test_bulk_create_and_many_to_many_get_one_key_for_each_row(
    proposed: list[list[str]], _database: None
) -> None:
    guests = OnlyKey.objects.bulk_create([OnlyKey() for _ in range(1500)])
    assert len({guest.pk for guest in guests}) == 1500
    assert set(OnlyKey.objects.all()) == set(guests)
    proposed.clear()
    places = Place.objects.bulk_create([Place(name=str(number)) for number in range(3)])
    assert [Place.objects.get(pk=place.pk).name for place in places] == ["0", "1", "2"]
    if django.VERSION >= (6, 1):
        assert proposed == [["BlindInsert"] * 3]
    visit = Visit.objects.create(place=places[0])
    visit.guests.set(guests[:20])
    assert visit.guests.count() == 20
    through = Visit.guests.through.objects.values_list("pk", flat=True)
    assert len(set(through)) == 20


@both_ways
def test_mixed_bulk_create_leaves_given_keys_alone(_database: None) -> None:
    made = Place.objects.bulk_create([Place(pk=70, name="a"), Place(name="b"), Place(name="c")])
    assert made[0].pk == 70
    assert len({place.pk for place in made}) == 3
    assert {place.pk for place in Place.objects.all()} == {place.pk for place in made}


@committed
def test_bulk_batch_size_leaves_parameters_for_keys() -> None:
    Place.objects.count()
    limit = connection.connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 100)
    try:
        assert connection.ops.bulk_batch_size([Place._meta.get_field("name")], [None] * 1000) == 50
        assert (
            len(Place.objects.bulk_create([Place(name=str(number)) for number in range(120)]))
            == 120
        )
    finally:
        connection.connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, limit)
    assert Place.objects.count() == 120


# -- statement results --------------------------------------------------------------------------


@both_ways
def test_row_counts_include_only_existing_rows(_database: None) -> None:
    places = [Place.objects.create(name=str(number)) for number in range(3)]
    keys = [place.pk for place in places]
    assert Place.objects.filter(pk=keys[0]).update(name="x") == 1
    assert Place.objects.filter(pk=99).update(name="y") == 0
    assert Place.objects.filter(pk__in=[*keys, *keys, 99]).count() == 3
    assert RandomKey.objects.filter(pk=uuid.uuid4()).delete() == (0, {})
    assert Place.objects.filter(pk__in=[]).update(name="x") == 0
    assert places[0].delete() == (1, {"backend.Place": 1})
    assert Place.objects.count() == 2


@committed
def test_save_with_a_key_updates_or_inserts() -> None:
    NamedKey(name="k", value="1").save()
    NamedKey(name="k", value="2").save()
    assert NamedKey.objects.get().value == "2"
    with pytest.raises(django.db.DatabaseError, match="did not affect"):
        NamedKey(name="other").save(force_update=True)
    with pytest.raises(django.db.DatabaseError, match="did not affect"):
        NamedKey(name="other", value="x").save(update_fields=["value"])


@committed
def test_blind_writes_enforce_constraints(proposed: list[list[str]]) -> None:
    with pytest.raises(IntegrityError, match="FOREIGN KEY"):
        Visit.objects.create(place_id=12345)
    with pytest.raises(IntegrityError, match="NOT NULL"):
        NamedKey.objects.create(name="k", value=None)
    place = Place.objects.create(name="a")
    Visit.objects.create(place=place)
    with pytest.raises(IntegrityError, match="FOREIGN KEY"):
        Place.objects.filter(pk=place.pk)._raw_delete("default")
    assert Place.objects.exists()
    assert not NamedKey.objects.exists()
    assert Visit.objects.count() == 1


@committed
def test_constraints_are_not_checked_while_they_are_disabled(proposed: list[list[str]]) -> None:
    """Fixtures and tests rely on disabling the checks outside a transaction, as on stock SQLite."""
    place = Place.objects.create(name="a")
    visit = Visit.objects.create(place=place)
    with connection.constraint_checks_disabled():
        Visit.objects.create(place_id=12345)
        Visit.objects.filter(pk=visit.pk).update(place_id=12345)
        Place.objects.filter(pk=place.pk)._raw_delete("default")
        assert proposed[-3:] == [["Insert"], ["Update"], ["Delete"]], "executed here first"
        Visit.objects.filter(place_id__gt=0).update(place_id=F("place_id") + 1)
    assert list(Visit.objects.values_list("place_id", flat=True)) == [12346, 12346]
    with pytest.raises(IntegrityError, match="FOREIGN KEY"):
        Visit.objects.create(place_id=12345)
    with pytest.raises(IntegrityError, match="invalid foreign key"):
        connection.check_constraints()
    Visit.objects.all().delete()
