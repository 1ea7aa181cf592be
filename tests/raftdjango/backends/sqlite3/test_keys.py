"""Auto-increment keys are the keys that SQLite would choose, in commit order."""

from __future__ import annotations

import django
import pytest
from django.db import IntegrityError, connection, transaction
from django.test.utils import isolate_apps

from raftdjango.exceptions import NotReplicable, TransactionConflict
from tests.support.backend.blind_models import OnlyKey, Place, Visit
from tests.support.backend.blind_support import both_ways, committed, overtake
from tests.support.backend.helpers import elsewhere, raw, together

ONE = "INSERT INTO backend_place (name) VALUES (%s)"
RAW = {
    "plain": ONE,
    "as Django's": 'INSERT INTO "backend_place" ("name") VALUES (%s)',
    "other case": "INSERT INTO main.BACKEND_PLACE (NAME) VALUES (%s)",
    "query": "WITH w AS (SELECT %s AS n) INSERT INTO backend_place (name) SELECT n FROM w",
    "replace": "REPLACE INTO backend_place VALUES (NULL, %s)",
    "computed": "INSERT INTO backend_place (rowid, name) VALUES (nullif(1, 1), %s)",
    "upsert": f"{ONE} ON CONFLICT (name) DO UPDATE SET name = excluded.name",
}


def create(name):
    return Place.objects.create(name=name).pk


def insert(name, sql=ONE):
    with connection.cursor() as cursor:
        cursor.execute(sql, [name])
        return cursor.lastrowid


def bulk(name):
    return Place.objects.bulk_create([Place(name=name), Place(name=f"{name} too")])[0].pk


def by_proxy(name):
    with isolate_apps("tests.support.backend"):

        class Venue(Place):
            class Meta:
                app_label = "backend"
                proxy = True

    return Venue.objects.bulk_create([Venue(name=name), Venue(name=f"{name} too")])[0].pk


def stored():
    return dict(Place.objects.values_list("name", "pk"))


@both_ways
def test_keys_are_consecutive_across_all_kinds_of_insert(_database):
    first = create("first")
    for way in (create, insert, bulk):
        assert way(way.__name__) == stored()[way.__name__]
        with transaction.atomic():
            for writer in (create, bulk, insert):
                name = f"{way.__name__} {writer.__name__}"
                assert writer(name) == stored()[name]
    assert sorted(stored().values()) == list(range(first, first + 17))


@both_ways
@pytest.mark.parametrize("sql", RAW.values(), ids=RAW)
def test_key_of_a_deleted_row_is_not_reused(sql, _database):
    last = create("deleted")
    Place.objects.all().delete()
    assert insert("a", sql) == last + 1
    with transaction.atomic():
        assert insert("b", sql) == last + 2
    assert stored() == {"a": last + 1, "b": last + 2}


@committed
def test_key_inserted_and_deleted_in_one_transaction_is_not_reused():
    with transaction.atomic():
        key = create("gone")
        Place.objects.all().delete()
    assert create("next") == key + 1


@both_ways
def test_keys_continue_after_an_explicit_key(_database):
    last = create("last")
    with transaction.atomic():
        Place.objects.create(pk=last + 50, name="given")
        assert create("next") == last + 51
    made = Place.objects.bulk_create([Place(name="a"), Place(pk=last + 70, name="b")])
    assert [account.pk for account in made] == [last + 71, last + 70]


@committed
def test_an_insert_that_fails_uses_no_key(proposed):
    first = create("a")
    with pytest.raises(IntegrityError, match="name"):
        create("a")
    assert len(proposed) == 2
    with transaction.atomic():
        with pytest.raises(IntegrityError), transaction.atomic():
            create("a")
        assert create("b") == first + 1


@committed
def test_single_insert_is_not_blind_at_format_version_1(monkeypatch, proposed):
    """At format version 1, the applier would choose a different key than SQLite."""
    monkeypatch.setattr(type(connection.replication.client), "format_version", lambda self: 1)
    assert create("a") + 1 == create("b")
    assert proposed == [["Insert"], ["Insert"]]


@committed
@pytest.mark.parametrize("theirs", [create, insert, bulk])
@pytest.mark.parametrize("mine", [create, bulk, by_proxy])
def test_a_transaction_that_yields_keeps_its_keys(mine, theirs):
    with transaction.atomic():
        told = {"mine": mine("mine")}
        connection.replication.transaction.yield_lock()
        told["theirs"] = elsewhere(lambda: theirs("theirs"))
        told["later"] = mine("later")
    assert told.items() <= stored().items()
    assert list(told.values()) == sorted(told.values())


@committed
@pytest.mark.parametrize("form", ["{} /* a view */", "/* a view */ {}"])
def test_yield_keeps_keys_if_a_wrapper_adds_sql_comments(form):
    def comment(execute, sql, *others):
        return execute(form.format(sql), *others)

    with connection.execute_wrapper(comment), transaction.atomic():
        told = {"mine": create("mine")}
        connection.replication.transaction.yield_lock()
        told["theirs"] = elsewhere(lambda: create("theirs"))
    assert stored() == told


@committed
def test_a_transaction_can_yield_while_a_field_prepares_its_value(monkeypatch):
    """A `FileField` uploads its file while it prepares its value, which can take a long time."""
    replication = connection.replication

    def pre_save(row, add):
        monkeypatch.undo()
        elsewhere(replication.transaction.yield_lock)
        assert not replication.has_write_lock
        return row.name

    with transaction.atomic():
        first = create("a")
        monkeypatch.setattr(Place._meta.get_field("name"), "pre_save", pre_save)
        create("b")
    assert stored() == {"a": first, "b": first + 1}


@committed
@pytest.mark.parametrize("way", [create, insert])
def test_key_taken_after_an_unnoticed_lock_loss_is_a_conflict(way):
    """This holds even if the other transaction's row has since been deleted."""
    told = []

    def others():
        told.append(way("theirs"))
        Place.objects.all().delete()

    overtake(others)
    with pytest.raises(TransactionConflict), transaction.atomic():
        told.append(way("mine"))
    assert told[0] == told[1] < way("mine, again")


@committed
def test_new_keys_are_above_all_reserved_keys():
    reserved = create("a") + 1000
    connection.replication.client.cluster.connection.execute(
        "REPLACE INTO raftdjango_key VALUES ('backend_place', ?)", [reserved]
    )
    assert insert("b", RAW["other case"]) == reserved
    assert create("c") == reserved + 1


@committed
def test_sequence_value_stored_as_text_is_honored():
    last = create("a")
    raw("UPDATE sqlite_sequence SET seq = %s WHERE name = 'backend_place'", [str(last + 70)])
    assert [insert("b"), create("c")] == [last + 71, last + 72]


@committed
def test_threads_that_create_at_once_never_lose_a_row():
    def work(worker):
        keys = []
        for number in range(10):
            keys.append(create(f"{worker}-{number}"))
            with transaction.atomic():
                Place.objects.filter(pk=keys[-1]).update(name=f"{worker}+{number}")
                Visit.objects.create(place_id=keys[-1])
        return keys

    made = [key for keys in together(work, 6) for key in keys]
    assert sorted(stored().values()) == sorted(made)
    assert len(made) == Visit.objects.count() == 60


@committed
def test_row_created_while_preparing_another_keeps_its_key(monkeypatch):
    inner = []

    def get_db_prep_save(value, connection):
        inner.append(OnlyKey.objects.create().pk)
        return value

    with monkeypatch.context() as patch:
        patch.setattr(Place._meta.get_field("name"), "get_db_prep_save", get_db_prep_save)
        create("a")
        with transaction.atomic():
            create("b")
            connection.replication.transaction.yield_lock()
    assert Place.objects.count() == 2
    assert sorted(OnlyKey.objects.values_list("pk", flat=True)) == inner


@committed
@pytest.mark.parametrize("way", [create, bulk])
def test_a_field_keeps_its_own_placeholder_beside_the_key(monkeypatch, way):
    field = Place._meta.get_field("name")
    if django.VERSION >= (6, 1):
        name, hook = "get_placeholder_sql", lambda value, *_: ("upper(%s)", [value])
    else:
        name, hook = "get_placeholder", lambda *_: "upper(%s)"
    monkeypatch.setattr(field, name, hook, raising=False)
    key = way("mine")
    assert stored()["MINE"] == key


@committed
def test_unrecognized_write_to_the_sequence_table_is_rejected_instead_of_dropped():
    last = create("last")
    with pytest.raises(NotReplicable, match="sqlite_sequence"):
        raw("WITH step AS (SELECT 9) UPDATE sqlite_sequence SET seq = seq + (SELECT * FROM step)")
    assert create("next") == last + 1
