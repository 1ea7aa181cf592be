"""A stalled `migrate` cannot commit after another process has taken its expired lock."""

from __future__ import annotations

import importlib
import io
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations, transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import MigrationLockLost
from raftdjango.formats.entries import MigrationLock, WriteSet, decode_command
from raftdjango.integration import migration_lease
from raftdjango.integration.migration_lease import MigrationLease
from tests.raftdjango.management.unapplied import sessions_unapplied
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Booking
from tests.support.flushing import drop_tables
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

RECORDED = "SELECT count(*) FROM django_migrations WHERE app = 'sessions'"


def table(name: str) -> migrations.RunSQL:
    return migrations.RunSQL(f"CREATE TABLE {name} (id INTEGER PRIMARY KEY)", f"DROP TABLE {name}")


def book(apps: object, editor: object) -> None:
    """Write two conflict-free rows, in separate transactions if the migration is not atomic."""
    (account,) = Account.objects.all()
    for amount in (1, 2):
        with transaction.atomic():
            Booking.objects.create(account=account, amount=amount)


class TestFence(TransactionTestCase):
    # Each `migrate` renders the models of all available apps.
    available_apps = ("django.contrib.sessions", "raftdjango", "tests.support.backend")

    def setUp(self) -> None:
        self.enterContext(sessions_unapplied())
        self.addCleanup(drop_tables, "made")
        Account.objects.create(name="a")
        # The lease expires as soon as a process acquires it.
        self.enterContext(mock.patch.multiple(migration_lease, LEASE_MS=0, POLL_INTERVAL_S=0.01))

    @contextmanager
    def overtaken(self, *, at: int, by: Callable[[], object]) -> Iterator[None]:
        """Run `by()` on another connection just before transaction number `at` is proposed."""
        client = connection.replication.client
        propose = client.propose
        seen = []

        def late(proposal_id: bytes, command: bytes, **kwargs: object) -> object:
            if isinstance(decode_command(command).body, WriteSet):
                seen.append(command)
                if len(seen) == at:
                    client.unlock(proposal_id)
                    elsewhere(by)
            return propose(proposal_id, command, **kwargs)

        client.propose = late
        try:
            yield
        finally:
            del client.propose
        assert len(seen) >= at

    @contextmanager
    def migration(self, *operations: object, atomic: bool = True) -> Iterator[None]:
        module = importlib.import_module("django.contrib.sessions.migrations.0001_initial")
        with (
            mock.patch.object(module.Migration, "atomic", atomic),
            mock.patch.object(module.Migration, "operations", list(operations)),
        ):
            yield

    def migrate_and_lose_lock(
        self, at: int, *arguments: str, by: Callable[[], object] | None = None, **options: object
    ) -> None:
        """Run `migrate`, let another process take its lock, and check that it fails."""

        def same() -> None:
            call_command("migrate", "sessions", *arguments, verbosity=0, **options)

        with (
            self.overtaken(at=at, by=by or same),
            pytest.raises(
                CommandError, match=r"has acquired the migration lock(?s:.*)Run migrate again"
            ),
        ):
            same()
        assert connection.replication.proposer.fence == b""

    def amounts(self) -> list[int]:
        return list(Booking.objects.order_by("pk").values_list("amount", flat=True))

    def test_data_migration_without_conflicts_is_applied_once(self) -> None:
        with self.migration(migrations.RunPython(book)):
            self.migrate_and_lose_lock(1)
            assert self.amounts() == [1, 2]
            assert raw(RECORDED) == [(1,)]
            call_command("migrate", "sessions", verbosity=0)
        assert self.amounts() == [1, 2]

    def test_schema_and_data_migration_is_applied_once(self) -> None:
        with self.migration(table("made"), migrations.RunPython(book)):
            self.migrate_and_lose_lock(1)
        assert self.amounts() == [1, 2]
        assert raw(RECORDED) == [(1,)]

    def test_non_atomic_migration_stops_after_losing_the_lock(self) -> None:
        """A non-atomic migration may start twice, as on SQLite, but stops once the lock is lost."""
        with self.migration(migrations.RunPython(book), atomic=False):
            self.migrate_and_lose_lock(2)
        assert self.amounts() == [1, 1, 2]
        assert raw(RECORDED) == [(1,)]

    def test_single_statement_is_fenced(self) -> None:
        """A single statement is valid on any schema, so only the fence can stop it."""
        with self.migration(table("made"), atomic=False):
            self.migrate_and_lose_lock(1, by=self.have_the_lock_for_a_while)
        assert raw("SELECT name FROM sqlite_master WHERE name = 'made'") == []

    def test_recording_a_non_atomic_migration_is_fenced(self) -> None:
        with self.migration(table("made"), atomic=False):
            self.migrate_and_lose_lock(2, by=self.have_the_lock_for_a_while)
        assert raw(RECORDED) == [(0,)]

    def test_a_fake_migration_is_fenced_too(self) -> None:
        self.migrate_and_lose_lock(1, fake=True)
        assert raw(RECORDED) == [(1,)]

    def test_reverse_migration_is_applied_once(self) -> None:
        with self.migration(migrations.RunPython(migrations.RunPython.noop, book)):
            call_command("migrate", "sessions", verbosity=0)
            self.migrate_and_lose_lock(1, "zero")
        assert self.amounts() == [1, 2]
        assert raw(RECORDED) == [(0,)]

    def test_the_lock_is_held_until_another_process_takes_it(self) -> None:
        """An expired lease is harmless as long as no other process has migrated."""
        with self.migration(migrations.RunPython(book)):
            call_command("migrate", "sessions", verbosity=0)
        assert self.amounts() == [1, 2]
        assert raw(RECORDED) == [(1,)]

    def have_the_lock_for_a_while(self) -> None:
        other = MigrationLease(connection.replication)
        wait_until(other.acquire, "the lock")
        other.release()

    def test_writes_outside_migrations_are_not_fenced(self) -> None:
        with self.overtaken(at=1, by=self.have_the_lock_for_a_while):
            Account.objects.create(name="b")
        assert Account.objects.count() == 2

    def test_renewal_thread_logs_a_lost_lock(self) -> None:
        """The thread does not reacquire the free lock, because the migration plan is outdated."""
        with (
            mock.patch.object(migration_lease, "RENEW_INTERVAL_S", 0.001),
            migration_lease.migration_lock(connection.replication, on_wait=pytest.fail) as mine,
        ):
            with self.assertLogs("raftdjango.migrations", "ERROR") as logs:
                elsewhere(self.have_the_lock_for_a_while)
                wait_until(lambda: logs.records, "the loss to be logged")
            assert mine.is_lost
            assert raw("SELECT * FROM raftdjango_lock WHERE name != 'level'") == []
            with pytest.raises(MigrationLockLost, match="another migrate"):
                mine.renew()
        assert raw("SELECT * FROM raftdjango_lock WHERE name != 'level'") == []

    def test_migration_does_not_start_after_the_lock_is_lost(self) -> None:
        client = connection.replication.client
        propose = client.propose

        def late(proposal_id: bytes, command: bytes, **kwargs: object) -> object:
            body = decode_command(command).body
            if isinstance(body, MigrationLock) and body.renew:
                elsewhere(self.have_the_lock_for_a_while)
            return propose(proposal_id, command, **kwargs)

        client.propose = late
        try:
            with (
                self.migration(migrations.RunPython(book)),
                pytest.raises(CommandError, match="again"),
            ):
                call_command("migrate", "sessions", verbosity=0, stdout=io.StringIO())
        finally:
            del client.propose
        assert self.amounts() == []
