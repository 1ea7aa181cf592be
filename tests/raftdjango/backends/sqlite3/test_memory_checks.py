"""A transaction fails if this machine has no memory for it."""

import pytest
from django.db import connection, migrations, transaction
from django.db.migrations.state import ProjectState

from raftdjango.backends.sqlite3.capture import packing
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.utils import memory, transaction_memory
from raftdjango.utils.transaction_memory import MIB, RESERVE_BYTES, UNCHECKED_BYTES
from tests.support.backend.blind_support import committed
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.backend.models import Reading

pytestmark = committed


@pytest.fixture
def set_available(monkeypatch):
    monkeypatch.setattr(memory, "total_memory", lambda: 512 * MIB)
    return lambda size: monkeypatch.setattr(memory, "available_memory", lambda: size)


def add_mebibytes(count):
    with transaction.atomic():
        Reading.objects.count()
        for _ in range(count):
            Reading.objects.create(text="x" * MIB)


def test_an_entry_is_not_proposed_without_room_for_its_copies(set_available):
    set_available(RESERVE_BYTES + 20 * MIB)
    message = "needs at least 78 MiB of additional memory on this machine, but only 68 MiB"
    with entries() as found, pytest.raises(TransactionTooLarge, match=message):
        add_mebibytes(6)
    assert not found
    set_available(RESERVE_BYTES + 31 * MIB)
    add_mebibytes(6)
    assert elsewhere(Reading.objects.count) == 6


def test_memory_that_the_process_has_freed_counts_as_available(set_available, monkeypatch):
    set_available(RESERVE_BYTES)
    monkeypatch.setattr(packing, "release_free_memory", lambda: set_available(256 * MIB))
    add_mebibytes(6)
    assert elsewhere(Reading.objects.count) == 6


def test_ordinary_writes_succeed_without_any_spare_memory(set_available):
    set_available(0)
    for _ in range(4):
        add_mebibytes(4)


def test_nothing_is_rejected_if_the_memory_is_unknown(set_available, monkeypatch):
    set_available(0)
    monkeypatch.setattr(memory, "total_memory", lambda: 0)
    add_mebibytes(6)


def test_a_small_change_to_many_wide_rows_is_stopped_while_it_runs(set_available, monkeypatch):
    monkeypatch.setattr(transaction_memory, "UNCHECKED_BYTES", 64 * 1024)
    monkeypatch.setattr(packing, "UNPACKED_BYTES_MAX", 32 * 1024)
    Reading.objects.bulk_create([Reading(text="x" * 10_000) for _ in range(100)])
    updated = []
    connection.connection.create_function("counted", 1, lambda key: updated.append(key) or key)
    set_available(RESERVE_BYTES - 1)
    try:
        with pytest.raises(TransactionTooLarge, match="memory"), transaction.atomic():
            raw("UPDATE backend_reading SET number = counted(id)")
    finally:
        connection.close()
    assert 0 < len(updated) < 50
    assert not Reading.objects.filter(number__in=updated).exists()


def test_a_migration_succeeds_in_batches_as_advised(set_available):
    def fill(apps, editor):
        add_mebibytes(3)
        add_mebibytes(3)

    def migrate(*, atomic):
        migration = migrations.Migration("0002_fill", "backend")
        migration.operations = [migrations.RunPython(fill)]
        migration.atomic = atomic
        with connection.schema_editor(atomic=atomic) as editor:
            migration.apply(ProjectState(), editor)

    set_available(RESERVE_BYTES)
    with pytest.raises(TransactionTooLarge, match="In a migration, set atomic = False"):
        migrate(atomic=True)
    connection.close()  # Django's schema editor does not clean up after a failed commit.
    migrate(atomic=False)
    assert elsewhere(Reading.objects.count) == 6


def test_batches_of_restored_rows_fit_the_machine(set_available):
    set_available(4096 * MIB)
    assert transaction_memory.fitting_entry_bytes(32 * MIB) == 32 * MIB
    set_available(RESERVE_BYTES + 180 * MIB)
    assert transaction_memory.fitting_entry_bytes(32 * MIB) == 10 * MIB
    set_available(0)
    assert 0 < transaction_memory.fitting_entry_bytes(32 * MIB) < UNCHECKED_BYTES
