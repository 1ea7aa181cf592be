"""A large `executemany()` runs without the capture triggers, with the same effect.

The comparison with stock SQLite in `test_large_changes.py` includes such statements.
"""

from __future__ import annotations

from collections import Counter

import pytest
from django.db import IntegrityError, connection, transaction

from raftdjango.backends.sqlite3 import large_batches
from raftdjango.backends.sqlite3.capture import packing
from tests.support.backend.blind_support import both_ways, committed
from tests.support.backend.block_support import create, give_way
from tests.support.backend.helpers import kinds, raw
from tests.support.backend.models import Booking
from tests.support.backend.yielding import slow_to_yield
from tests.support.flushing import dropping_new_objects

pytestmark = pytest.mark.extended

ROWS = 640
INSERT = "INSERT INTO backend_booking (account_id, amount, note) VALUES (%s, %s, '')"
UPDATE = "UPDATE backend_booking SET amount = amount + %s WHERE id = %s"
DELETE = 'delete from backend_booking where "backend_booking"."id" = %s;'


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(large_batches, "CHUNK_EXECUTIONS", 128)
    with slow_to_yield():
        yield


def many(sql, param_sets):
    return connection.cursor().executemany(sql, param_sets).rowcount


def amounts():
    return list(Booking.objects.order_by("pk").values_list("amount", flat=True))


@both_ways
def test_no_row_passes_through_the_journal(_database, sent, monkeypatch):
    account = create("ada")
    captured = []
    operations = packing.operations
    monkeypatch.setattr(packing, "operations", lambda j: captured.extend(j.rows) or operations(j))
    with transaction.atomic(), transaction.atomic():
        assert many(INSERT, [(account.pk, str(n)) for n in range(ROWS)]) == ROWS
        keys = list(Booking.objects.order_by("pk").values_list("pk", flat=True))
        assert raw("SELECT last_insert_rowid(), changes()") == [(keys[-1], 1)]
        assert many(UPDATE, ([1, key] for key in [*keys, 0])) == ROWS
        assert many(DELETE, [[key] for key in keys[100:]]) == ROWS - 100
    assert captured == []
    assert Counter(kinds(sent[-1])) == {"Insert": ROWS, "ChangeWhere": 10 + 5}
    assert amounts() == list(range(1, 101))


@committed
@pytest.mark.parametrize(("value", "error"), [(None, IntegrityError), (2**63, OverflowError)])
def test_the_executions_before_an_error_remain(value, error):
    account = create("ada")
    values = [*range(300), value, *range(300)]
    with transaction.atomic():
        with pytest.raises(error):
            many(INSERT, [(account.pk, amount) for amount in values])
        give_way()
    assert amounts() == list(range(300))


@committed
def test_children_are_deleted_before_their_parents(sent):
    with dropping_new_objects():
        raw("CREATE TABLE tree (id integer PRIMARY KEY, parent integer REFERENCES tree)")
        many("INSERT INTO tree VALUES (%s, %s)", [(n + 1, n or None) for n in range(ROWS)])
        many("DELETE FROM tree WHERE id = %s", [(n,) for n in range(ROWS, 0, -1)])
    assert kinds(sent[-1]) == ["Delete"] * ROWS


@committed
def test_unchanged_values_leave_room_in_the_entry(sent, monkeypatch):
    account = create("ada")
    many(INSERT, [(account.pk, 0)] * ROWS)
    Booking.objects.update(note="x" * 100)
    monkeypatch.setattr(type(connection.replication.client), "transaction_bytes_max", 50_000)
    keys = Booking.objects.values_list("pk")
    assert many("UPDATE backend_booking SET note = note WHERE id = %s", keys) == ROWS
    assert Counter(kinds(sent[-1])) == {"ChangeWhere": 2, "Update": ROWS - 128}
    assert Booking.objects.filter(note="x" * 100).count() == ROWS
