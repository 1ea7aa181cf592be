"""`migrate` takes the group's lock through the log."""

from __future__ import annotations

import importlib
import io
import math
import os
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from unittest import mock

import pytest
from django.core.management import CommandError, call_command
from django.db import connection, migrations, transaction
from django.db.models.signals import post_migrate, pre_migrate
from django.test import TestCase, TransactionTestCase

from raftdjango.backends.sqlite3.read_waits import ReadWaiter
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    MigrationLockLost,
    TransactionConflict,
)
from raftdjango.formats.entries import Body, Statement, WriteSet, decode_command
from raftdjango.integration import migration_lease
from raftdjango.integration.migration_lease import MigrationLease
from tests.raftdjango.management.unapplied import sessions_unapplied
from tests.support.backend.helpers import elsewhere, raw, together
from tests.support.backend.models import Tag
from tests.support.flushing import drop_tables
from tests.support.waiting import wait_until


def lock_row() -> list[tuple[object, ...]]:
    return raw(
        "SELECT * FROM raftdjango_lock WHERE until_ms > (SELECT time_ms FROM raftdjango_state)"
    )


class MigrationTestCase(TransactionTestCase):
    # Each `migrate` renders the models of all available apps.
    available_apps = ("django.contrib.sessions", "raftdjango", "tests.support.backend")


class TestLock(MigrationTestCase):
    def test_lock_has_one_holder_at_a_time(self) -> None:
        mine = MigrationLease(connection.replication)
        other = MigrationLease(connection.replication)
        assert mine.acquire()
        assert not other.acquire()
        mine.renew()
        with pytest.raises(MigrationLockLost):
            other.renew()
        mine.release()
        assert other.acquire()
        other.release()

    def test_migrate_holds_the_lock_and_releases_it(self) -> None:
        held = []

        def look(*args: object, **kwargs: object) -> None:
            held.append(elsewhere(lambda: bool(lock_row())))

        post_migrate.connect(look)
        try:
            call_command("migrate", verbosity=0)
        finally:
            post_migrate.disconnect(look)
        assert held
        assert all(held)
        assert not lock_row()

    def test_migrate_fails_if_it_cannot_release_the_lock(self) -> None:
        """Until the release is committed, a read on another machine may skip the migrations."""
        release = MigrationLease.release

        def release_uncertainly(lease: MigrationLease, **options: bool) -> None:
            release(lease, **options)
            raise CommitUncertain("The apply result is late.")

        with (
            mock.patch.object(MigrationLease, "release", release_uncertainly),
            pytest.raises(CommandError, match="migrations are complete, but the migration lock"),
        ):
            call_command("migrate", verbosity=0)

    def test_plan_and_check_take_no_lock(self) -> None:
        before = raw("SELECT applied_index FROM raftdjango_state")
        call_command("migrate", plan=True, stdout=io.StringIO())
        call_command("migrate", check_unapplied=True, verbosity=0)
        assert raw("SELECT applied_index FROM raftdjango_state") == before

    def test_plan_and_check_work_without_a_majority(self) -> None:
        output = io.StringIO()
        with (
            mock.patch.object(ReadWaiter, "_prove", side_effect=ClusterUnavailable("")) as prove,
            mock.patch.object(ReadWaiter, "_is_exempt", return_value=False),
        ):
            call_command("migrate", check_unapplied=True, verbosity=0)
            call_command("migrate", plan=True, stdout=output)
        assert prove.called
        assert "No planned migration operations" in output.getvalue()

    def test_migrate_without_a_raftnode_fails_in_one_line(self) -> None:
        """The operator gets one line, not a traceback."""

        def fail_to_acquire(lock: MigrationLease, **options: bool) -> bool:
            raise ClusterUnavailable("Nothing was written: no raftnode answers")

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(MigrationLease, "acquire", fail_to_acquire)
            with pytest.raises(CommandError, match="no raftnode answers"):
                call_command("migrate", verbosity=0)

    def test_a_conflict_says_what_to_do(self) -> None:
        def lose(*args: object, **kwargs: object) -> None:
            raise TransactionConflict("This transaction held the write lock for too long.")

        pre_migrate.connect(lose)
        try:
            with pytest.raises(CommandError, match=r"too long.*\n.*Run migrate again"):
                call_command("migrate", verbosity=0)
        finally:
            pre_migrate.disconnect(lose)
        assert not lock_row()

    def test_a_migration_keeps_the_write_lock_for_as_long_as_it_takes(self) -> None:
        limits: set[tuple[float, float]] = set()

        def look(**kwargs: object) -> None:
            with transaction.atomic():
                hold = connection.replication.transaction.lock.hold
                limits.add((hold.limits.idle_s, hold.limits.total_s))

        pre_migrate.connect(look)
        self.addCleanup(pre_migrate.disconnect, look)
        call_command("migrate", verbosity=0)
        assert limits == {(math.inf, math.inf)}

    def test_concurrent_migrate_commands_apply_a_migration_once(self) -> None:
        """One process creates the tables, and the others find nothing to do."""
        call_command("migrate", "sessions", "zero", verbosity=0)
        assert "django_session" not in connection.introspection.table_names()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(migration_lease, "POLL_INTERVAL_S", 0.01)
            outputs = together(self.migrate, 3)
        assert "django_session" in connection.introspection.table_names()
        worked = [output for output in outputs if "Applying sessions.0001_initial... OK" in output]
        assert len(worked) == 1

    def test_a_waiting_migrate_names_the_locks_holder(self) -> None:
        other = MigrationLease(connection.replication)
        told = []
        assert other.acquire()

        def on_wait(holder: str) -> None:
            told.append(holder)
            other.release()

        with (
            mock.patch.object(migration_lease, "POLL_INTERVAL_S", 0.01),
            migration_lease.migration_lock(connection.replication, on_wait=on_wait),
        ):
            pass
        assert told == [f"n1 (process {os.getpid()})"]

    def test_migrate_does_not_wait_for_its_own_lock_after_uncertain_commit(self) -> None:
        proposer = connection.replication.proposer
        propose = proposer.propose

        def slowly(body: Body, *, timeout_s: float | None = None) -> object:
            outcome = propose(body)
            if timeout_s is not None:
                raise CommitUncertain("The apply result is late.")
            return outcome

        with (
            mock.patch.object(migration_lease, "POLL_INTERVAL_S", 0.01),
            mock.patch.object(proposer, "propose", slowly),
            migration_lease.migration_lock(connection.replication, on_wait=pytest.fail),
        ):
            assert lock_row()
        assert not lock_row()

    def test_lock_is_renewed_during_a_long_migration(self) -> None:
        def until(mine: MigrationLease) -> int:
            ((holder, until_ms),) = raw(
                "SELECT holder, until_ms FROM raftdjango_lock WHERE name != 'level'"
            )
            assert holder == mine.holder
            return int(until_ms)

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(migration_lease, "RENEW_INTERVAL_S", 0.01)
            with migration_lease.migration_lock(
                connection.replication, on_wait=pytest.fail
            ) as mine:
                first = until(mine)
                wait_until(lambda: until(mine) > first, "the lock renewed")
        assert not lock_row()

    def migrate(self, number: int) -> str:
        output = io.StringIO()
        call_command("migrate", "sessions", stdout=output, stderr=io.StringIO())
        return output.getvalue()

    def test_a_plain_database_needs_no_lock(self) -> None:
        from raftdjango.management.commands.migrate import Command

        assert Command().database_migration is None


class TestSchemaConflict(MigrationTestCase):
    """Another process changes the schema before a migration commits."""

    def setUp(self) -> None:
        self.enterContext(sessions_unapplied())
        self.addCleanup(drop_tables, "another")

    @contextmanager
    def losing(self, times: int, *, first: int = 0) -> Iterator[list[int]]:
        """Make `times` transactions that write rows conflict, starting with number `first`."""
        client = connection.replication.client
        propose = client.propose
        seen = []

        def late(proposal_id: bytes, command: bytes, **kwargs: object) -> object:
            body = decode_command(command).body
            if isinstance(body, WriteSet) and not is_all_statements(body):
                seen.append(len(seen))
                if first <= seen[-1] < first + times:
                    client.unlock(proposal_id)
                    elsewhere(self.change_schema)
            return propose(proposal_id, command, **kwargs)

        client.propose = late
        try:
            yield seen
        finally:
            del client.propose

    @transaction.atomic
    def change_schema(self) -> None:
        raw("DROP TABLE IF EXISTS another")
        raw("CREATE TABLE another (id INTEGER PRIMARY KEY)")

    def migrate(
        self, *, atomic: bool = True, sql: str = "REINDEX backend_tag", is_sql: bool = True
    ) -> str:
        """Run a migration that changes the schema and writes rows, in one transaction or two."""

        def rows(apps: object, editor: object) -> None:
            for slug in ("first", "second"):
                with transaction.atomic():
                    raw(sql)
                    Tag.objects.create(slug=slug)

        python = migrations.RunPython(rows)
        python.reduces_to_sql = is_sql
        operation = migrations.SeparateDatabaseAndState(database_operations=[python])
        said = io.StringIO()
        module = importlib.import_module("django.contrib.sessions.migrations.0001_initial")
        with (
            mock.patch.object(module.Migration, "atomic", atomic),
            mock.patch.object(module.Migration, "operations", [operation]),
        ):
            call_command("migrate", "sessions", verbosity=0, stderr=said)
        return said.getvalue()

    def test_a_migration_of_rows_alone_is_replayed(self) -> None:
        with self.losing(3):
            assert self.migrate(sql="SELECT 1") == ""
        assert Tag.objects.count() == 2

    def test_a_conflicting_migration_runs_again(self) -> None:
        with self.losing(2):
            assert self.migrate().count("wrote nothing, so it will be retried") == 2
        assert Tag.objects.count() == 2

    def test_a_migration_that_runs_python_is_repeated_only_by_the_operator(self) -> None:
        with self.losing(1) as commits, pytest.raises(CommandError, match="Run migrate again"):
            self.migrate(is_sql=False)
        assert len(commits) == 1
        self.migrate(is_sql=False)
        assert Tag.objects.count() == 2

    def test_migrate_gives_up_after_three_conflicts(self) -> None:
        with self.losing(3), pytest.raises(CommandError, match="Run migrate again"):
            self.migrate()
        assert not Tag.objects.exists()

    def test_a_partly_committed_migration_does_not_run_again(self) -> None:
        with self.losing(1, first=1), pytest.raises(CommandError, match="atomic = False"):
            self.migrate(atomic=False)
        assert Tag.objects.get().slug == "first"


def is_all_statements(write_set: WriteSet) -> bool:
    return all(isinstance(operation, Statement) for operation in write_set.operations)


class TestInATestCase(TestCase):
    def test_migrate_runs_nested(self) -> None:
        output = StringIO()
        call_command("migrate", stdout=output)
        assert "No migrations to apply" in output.getvalue()


@pytest.mark.parametrize("argument", ["auth", "--fake", "--plan", "--check", "--prune"])
def test_guarded_rejects_arguments_that_it_cannot_check(argument: str) -> None:
    with pytest.raises(CommandError, match="cannot be combined"):
        call_command("migrate", "--guarded", argument)
