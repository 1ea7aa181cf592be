"""Blind writes on a connection whose cached schema is out of date."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from django.db import connection, transaction

from raftdjango.backends.sqlite3.local_transaction import STATE_SQL
from tests.support.backend.blind_models import Stamped
from tests.support.backend.helpers import elsewhere, entries, kinds, raw
from tests.support.flushing import drop_tables

if TYPE_CHECKING:
    from collections.abc import Iterator

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture
def known() -> Iterator[Stamped]:
    """Write a row, so that this connection caches its table. Recreate the table afterwards."""
    ((sql,),) = raw("SELECT sql FROM sqlite_master WHERE name = 'backend_stamped'")
    yield Stamped.objects.create(name="known")
    drop_tables("backend_stranger", "backend_stamped")
    raw(sql)


def remade_with(column: str) -> None:
    """Recreate the table on another connection, with one more column."""
    ((sql,),) = raw("SELECT sql FROM sqlite_master WHERE name = 'backend_stamped'")

    def remake() -> None:
        raw("DROP TABLE backend_stamped")
        raw(f"{sql.rpartition(')')[0]}, {column})")

    elsewhere(remake)


def test_cached_schema_is_not_read_again(known: Stamped, proposed: list[list[str]]) -> None:
    statements: list[str] = []
    proposed.clear()
    connection.connection.set_trace_callback(statements.append)
    try:
        Stamped.objects.create(name="a")
        Stamped.objects.filter(pk=known.pk).update(name="b")
    finally:
        connection.connection.set_trace_callback(None)
    assert proposed == [["BlindInsert"], ["BlindUpdate"]]
    assert set(statements) == {STATE_SQL}


def test_change_to_another_table_causes_no_extra_proposal(
    known: Stamped, proposed: list[list[str]]
) -> None:
    elsewhere(lambda: raw("CREATE TABLE backend_stranger (id INTEGER PRIMARY KEY)"))
    proposed.clear()
    Stamped.objects.create(name="a")
    assert proposed == [["BlindInsert"]]
    Stamped.objects.filter(pk=known.pk).update(name="b")
    assert proposed[1:] == [["BlindUpdate"]]
    assert sorted(Stamped.objects.values_list("name", flat=True)) == ["a", "b"]


def test_update_after_a_schema_change_is_proposed_once(
    known: Stamped, proposed: list[list[str]]
) -> None:
    elsewhere(lambda: raw("CREATE TABLE backend_stranger (id INTEGER PRIMARY KEY)"))
    proposed.clear()
    assert Stamped.objects.filter(pk=known.pk).update(name="b") == 1
    assert proposed == [["BlindUpdate"]]


def test_blind_update_uses_the_current_columns(known: Stamped) -> None:
    Stamped.objects.filter(pk=known.pk).update(name="b")
    remade_with("extra TEXT")
    Stamped.objects.create(pk=known.pk, name="a")
    elsewhere(lambda: raw("ALTER TABLE backend_stamped DROP COLUMN extra"))
    with entries() as found:
        assert Stamped.objects.filter(pk=known.pk).update(name="c") == 1
    tables = [operation.table.columns for write_set in found for operation in write_set.operations]
    assert [columns[-1] == "extra" for columns in tables] == [False]


def test_a_new_column_is_seen(known: Stamped, proposed: list[list[str]]) -> None:
    remade_with("extra TEXT DEFAULT 'x'")
    proposed.clear()
    made = Stamped.objects.create(name="a")
    assert proposed == [["BlindInsert"]]
    assert raw("SELECT extra FROM backend_stamped WHERE id = %s", [made.pk]) == [("x",)]


def test_insert_is_not_blind_once_a_default_is_no_longer_constant(
    known: Stamped, proposed: list[list[str]]
) -> None:
    ((sql,),) = raw("SELECT sql FROM sqlite_master WHERE name = 'backend_stamped'")
    remade_with("extra TEXT DEFAULT 'x'")
    Stamped.objects.create(name="a")
    elsewhere(lambda: (raw("DROP TABLE backend_stamped"), raw(sql)))
    remade_with("extra TEXT DEFAULT CURRENT_TIMESTAMP")
    proposed.clear()
    made = Stamped.objects.create(name="b")
    assert proposed == [["Insert"]]
    assert raw("SELECT extra > '2' FROM backend_stamped WHERE id = %s", [made.pk]) == [(1,)]


def test_schema_change_during_the_proposal_causes_a_retry(known, monkeypatch):
    client = connection.replication.client
    propose = client.propose

    def late(*args, **kwargs):
        monkeypatch.undo()
        remade_with("extra TEXT DEFAULT CURRENT_TIMESTAMP")
        return propose(*args, **kwargs)

    monkeypatch.setitem(vars(client), "propose", late)
    with entries() as found:
        Stamped.objects.create(name="a")
    assert [kinds(write_set) for write_set in found[-2:]] == [["BlindInsert"], ["Insert"]]
    assert raw("SELECT name, extra > '2' FROM backend_stamped") == [("a", 1)]


def test_a_change_that_was_rolled_back_is_forgotten(known, proposed):
    with transaction.atomic():
        raw("ALTER TABLE backend_stamped ADD COLUMN extra TEXT")
        Stamped.objects.create(name="a")
        transaction.set_rollback(True)
    Stamped.objects.create(name="b")
    assert proposed == [["BlindInsert"]]
    assert Stamped.objects.count() == 2
