"""Creating, cloning and flushing test databases, whose entries are applied in-process."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
from django.contrib.contenttypes.models import ContentType
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, connections, transaction
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3.base import DatabaseWrapper
from raftdjango.backends.sqlite3.replication import component_overrides
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.formats.entries import Statement
from raftdjango.testing import directories
from raftdjango.testing.cluster import InProcessClient, InProcessCluster
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.backend.models import Account, Tag

pytestmark = pytest.mark.extended


def names(path: str) -> list[tuple[str]]:
    with closing(sqlite3.connect(path)) as other:
        return other.execute("SELECT name FROM backend_account").fetchall()


class TestTestDatabase(TransactionTestCase):
    def test_the_test_database_is_a_file_in_wal_mode(self) -> None:
        assert Path(connection.settings_dict["NAME"]).is_file()
        assert raw("PRAGMA journal_mode") == [("wal",)]
        assert isinstance(connection.replication.client, InProcessClient)

    def test_connection_opened_before_the_test_database_is_rejected(self) -> None:
        """A connection that was opened too early would ignore `VERIFY` and injected conflicts."""
        with closing(connection.copy()) as early:
            with mock.patch.dict(component_overrides, clear=True):
                early.ensure_connection()
            with pytest.raises(ImproperlyConfigured, match="before it became a test database"):
                early.cursor().execute("INSERT INTO backend_account VALUES (1, 'ada', 0)")

    def test_clone_includes_rows_that_are_only_in_the_wal(self) -> None:
        Account.objects.create(name="ada")
        connection.creation._clone_test_db("7", verbosity=0)
        clone = connection.creation.get_test_db_clone_settings("7")["NAME"]
        assert clone != connection.settings_dict["NAME"]
        assert names(clone) == [("ada",)]
        connection.creation._clone_test_db("7", verbosity=0, keepdb=True)
        connection.creation._destroy_test_db(clone, verbosity=0)
        assert not Path(clone).exists()
        Account.objects.create(name="still there")

    def test_a_worker_of_a_parallel_run_writes_its_clone(self) -> None:
        connection.creation._clone_test_db("8", verbosity=0)
        worker = connection.copy()
        try:
            worker.creation.setup_worker_connection("8")
            with worker.cursor() as cursor:
                cursor.execute("INSERT INTO backend_account (name, balance) VALUES ('clone', 0)")
            assert names(worker.settings_dict["NAME"]) == [("clone",)]
            assert not Account.objects.exists()
        finally:
            worker.close()
            worker.creation._destroy_test_db(worker.settings_dict["NAME"], verbosity=0)
            connection.creation.enter_test_mode()

    def test_keepdb_databases_have_a_stable_name(self) -> None:
        settings = {**connection.settings_dict, "TEST": {"NAME": None}}
        one, other = (DatabaseWrapper(settings, "default") for _ in range(2))
        apart = one.creation._get_test_db_name()
        one.creation._keepdb = other.creation._keepdb = True
        assert one.creation._get_test_db_name() == other.creation._get_test_db_name() != apart

    def test_workers_of_pytest_xdist_have_files_of_their_own(self) -> None:
        names = set()
        for suffix in ("_gw0", "_gw1"):
            name = f"test_/srv/site/db.sqlite3{suffix}"  # pytest-django builds the name this way.
            settings = {"NAME": Path("/srv/site/db.sqlite3"), "TEST": {"NAME": name}}
            wrapper = DatabaseWrapper({**connection.settings_dict, **settings}, "default")
            names.add(Path(wrapper.creation._get_test_db_name()))
        assert len(names) == 2
        assert all(name.parent.name.startswith(directories.PREFIX) for name in names)

    def test_a_name_in_the_settings_is_obeyed(self) -> None:
        settings = {**connection.settings_dict, "TEST": {"NAME": "/tmp/mine.db"}}
        assert DatabaseWrapper(settings, "default").creation._get_test_db_name() == "/tmp/mine.db"

    def test_directories_of_killed_runs_are_removed(self) -> None:
        directory = Path(connection.settings_dict["NAME"]).parent
        abandoned = directory.with_name(f"{directories.PREFIX}-999999999")
        abandoned.mkdir()
        directories.create(directory)
        assert not abandoned.exists()
        assert directory.exists()

    def test_in_process_cluster_rejects_a_file_that_is_not_a_test_database(self) -> None:
        path = Path(connection.settings_dict["NAME"]).with_name("production.db")
        with pytest.raises(ClusterUnavailable, match=r"production\.db"):
            InProcessCluster.of(str(path))
        assert not path.exists()


def flush(**options: bool) -> bool:
    """Run the `flush` command, and return whether any rows were captured."""
    with entries() as found:
        call_command("flush", interactive=False, verbosity=0, **options)
    operations = [operation for write_set in found for operation in write_set.operations]
    return any(not isinstance(operation, Statement) for operation in operations)


class TestFlush(TransactionTestCase):
    """`flush`, which Django runs after each test and which recreates the content types."""

    def setUp(self) -> None:
        Account.objects.create(name="ada")

    def test_the_flush_after_a_test_captures_nothing(self) -> None:
        ours = connections["default"]
        before = ContentType.objects.create(app_label="shop", model="before")
        assert not flush(reset_sequences=False)
        assert connections["default"] is ours
        assert not Account.objects.exists()
        assert ContentType.objects.get_for_model(Account).pk > before.pk
        after = ContentType.objects.create(app_label="shop", model="after")
        assert after == ContentType.objects.latest("pk")

    def test_explicit_flush_in_a_test_is_captured(self) -> None:
        assert flush()
        assert Account.objects.create(name="first").pk == 1

    def test_flush_can_be_rolled_back(self) -> None:
        with transaction.atomic():
            flush(reset_sequences=False)
            assert not Account.objects.exists()
            transaction.set_rollback(True)
        assert Account.objects.exists()

    @pytest.mark.usefixtures("without_keep_lock")
    def test_flush_makes_a_transaction_of_another_thread_conflict(self) -> None:
        with pytest.raises(TransactionConflict), transaction.atomic():
            assert Account.objects.count() == 1
            elsewhere(lambda: flush(reset_sequences=False))
            Account.objects.create(name="bob")

    def test_flush_fires_triggers_as_in_production(self) -> None:
        raw(
            "CREATE TRIGGER noted AFTER INSERT ON django_content_type BEGIN"
            " INSERT INTO backend_tag (slug) VALUES (NEW.app_label || NEW.model); END"
        )
        self.addCleanup(raw, "DROP TRIGGER noted")
        assert flush(reset_sequences=False)
        assert Tag.objects.filter(slug="backendaccount").exists()


class TestFreshFile(TransactionTestCase):
    """A database file that no raftnode has initialized yet."""

    def wrapper(self, name: str) -> DatabaseWrapper:
        path = Path(connection.settings_dict["NAME"]).parent / name
        self.addCleanup(path.unlink, missing_ok=True)
        wrapper = DatabaseWrapper({**connection.settings_dict, "NAME": str(path)}, "default")
        self.addCleanup(wrapper.close)
        return wrapper

    def test_reads_and_checks_work(self) -> None:
        wrapper = self.wrapper("fresh-1.db")
        assert wrapper.introspection.table_names() == []
        wrapper.check_constraints()

    def test_a_write_names_the_command_to_start(self) -> None:
        wrapper = self.wrapper("fresh-2.db")
        # The test cluster's leader does not have this database file.
        self.enterContext(mock.patch.object(WriteLock, "acquire"))
        for sql in ("CREATE TABLE t (id INTEGER PRIMARY KEY)", "DELETE FROM t", 'DELETE FROM "t"'):
            with wrapper.cursor() as cursor, pytest.raises(ClusterUnavailable, match="raftnode"):
                cursor.execute(sql)

    def test_opening_a_missing_file_creates_a_database_that_a_node_accepts(self) -> None:
        from raftdjango.formats.system_tables.schema import project_tables_and_views
        from raftdjango.node.applier import Applier, open_database

        wrapper = self.wrapper("fresh-3.db")
        wrapper.introspection.table_names()
        with closing(open_database(wrapper.settings_dict["NAME"])) as node:
            assert project_tables_and_views(node) == []
            Applier(node).prepare()
        assert "raftdjango_state" in wrapper.introspection.table_names()
        for ending in ("-wal", "-shm"):
            Path(wrapper.settings_dict["NAME"] + ending).unlink(missing_ok=True)

    def test_connect_names_a_missing_directory(self) -> None:
        wrapper = self.wrapper("no-such-directory/a.db")
        with pytest.raises(
            OperationalError, match=r"DATABASES\['default'\].*no-such-directory. Create"
        ):
            wrapper.connect()

    def test_migrate_names_a_missing_directory(self) -> None:
        with mock.patch.dict(connection.settings_dict, NAME="/no-such-directory/a.db"):
            for plan_only in (False, True):
                with pytest.raises(CommandError, match=r"/no-such-directory\. Create"):
                    call_command("migrate", plan=plan_only, verbosity=0)

    def test_a_database_in_memory_cannot_be_replicated(self) -> None:
        from django.core.exceptions import ImproperlyConfigured

        wrapper = DatabaseWrapper({**connection.settings_dict, "NAME": ":memory:"}, "default")
        with pytest.raises(ImproperlyConfigured, match="must be a file"):
            wrapper.connect()
