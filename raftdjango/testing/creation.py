"""Creates and destroys test databases, and connects them to the in-process cluster."""

from __future__ import annotations

import inspect
import json
import os
import sqlite3
import sys
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings as project_settings
from django.db import DEFAULT_DB_ALIAS, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.sqlite3 import creation

from raftdjango.backends.sqlite3.base import ReplicatedDatabaseWrapperMixin
from raftdjango.backends.sqlite3.capture.project_triggers import read_triggers
from raftdjango.backends.sqlite3.replication import (
    component_overrides,
    replication_of,
    test_runner_connections,
)
from raftdjango.conf import CONFIGURED_NAME
from raftdjango.testing import directories, runs

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    from raftdjango.testing.scratch import ScratchDatabases

_ADDRESSES_VARIABLE = "RAFTDJANGO_TEST_DATABASES"
"""Environment variable through which spawned child processes find the test process.

Its value maps the path of each explicitly named test database to the address of that database's
cluster.
"""


class DatabaseCreation(creation.DatabaseCreation):
    """Creates test databases as files.

    In-memory databases are unsuitable because SQLite's shared-cache mode locks entire tables.
    """

    _keepdb = False

    @property
    def _scratch(self) -> ScratchDatabases | None:
        """The scratch databases, provided that this database is one of them."""
        scratch = runs.scratch
        return scratch if scratch and self.connection.alias in scratch.paths else None

    @property
    def _is_reserved(self) -> bool:
        return runs.is_reserved(self.connection.alias)

    # -- database names -------------------------------------------------------------------------

    def _get_test_db_name(self) -> str:
        settings = self.connection.settings_dict
        name = str(settings["TEST"]["NAME"] or "")
        # For each xdist worker, pytest-django generates a name of the form "test_<NAME><suffix>".
        # That is not a valid path if NAME is itself a path, so only the suffix is used.
        suffix = ""
        for base_name in (settings["NAME"], settings.get(CONFIGURED_NAME, settings["NAME"])):
            if name.startswith(f"test_{base_name}"):
                suffix = name.removeprefix(f"test_{base_name}")
        if name and not suffix and not self.is_in_memory_db(name):
            return name
        directory = directories.choose(keepdb=self._keepdb)
        return str(directory / f"{self.connection.alias}{suffix}.sqlite3")

    def test_db_signature(self) -> Any:
        """Set up the scratch databases. Django calls this even if it creates no test database."""
        _prepare_scratch_databases()
        return super().test_db_signature()

    # -- setup and teardown ---------------------------------------------------------------------

    def create_test_db(self, *args: Any, **kwargs: Any) -> str:
        """Create the test database and connect it to an in-process cluster."""
        if self._is_reserved:
            return str(self.connection.settings_dict["NAME"])
        # Forward the arguments unchanged, because Django 6.1 deprecates the "serialize" argument.
        create = super().create_test_db
        arguments = inspect.signature(create).bind(*args, **kwargs).arguments
        self._keepdb = arguments.get("keepdb", False)
        name: str = create(*args, **kwargs)
        # Closing the connection drops the capture triggers that were created during migrations.
        # The tests do not need them.
        self.connection.close()
        if runs.scratch:
            runs.scratch.keep_files()
        return name

    def serialize_db_to_string(self) -> str:
        """Serialize the models for `serialized_rollback`. A reserved database has no models."""
        return "[]" if self._is_reserved else super().serialize_db_to_string()

    def _create_test_db(
        self,
        verbosity: int,
        autoclobber: bool,  # noqa: FBT001
        keepdb: bool = False,  # noqa: FBT001, FBT002
    ) -> str:
        directory = Path(self._get_test_db_name()).parent
        if directories.is_ours(directory):
            directories.create(directory)
        exists = Path(self._get_test_db_name()).exists()
        if not exists:
            verbosity = 0  # Otherwise, Django would report that it is destroying an old database.
        name: str = super()._create_test_db(verbosity, autoclobber, keepdb)  # type: ignore[misc]
        if not keepdb:
            _remove_database_files(name)
        self._start_cluster(name)
        if self._scratch:
            self._scratch.move(self.connection.alias, name)
        elif runs.scratch and self.connection.alias == DEFAULT_DB_ALIAS:
            runs.scratch.load_kept_files(Path(name).absolute(), is_reused=keepdb and exists)
        return name

    def _start_cluster(self, name: str) -> None:
        """Start an in-process cluster for a database file.

        If the project chose the file's name, make the cluster available to spawned processes too.
        """
        self.enter_test_mode()
        cluster_class = _cluster_module().InProcessCluster
        cluster_class.register(name)
        if not directories.is_ours(Path(name).parent):
            addresses = _read_addresses()
            addresses[_normalize_path(name)] = cluster_class.address()
            os.environ[_ADDRESSES_VARIABLE] = json.dumps(addresses)

    def before_connecting(self) -> None:
        """Enter test mode for a scratch database, or for the test database of a parent process."""
        _prepare_scratch_databases()
        if _ADDRESSES_VARIABLE in os.environ and self.connection.alias not in component_overrides:
            name = str(self.connection.settings_dict["NAME"])
            address = _read_addresses().get(_normalize_path(name))
            if address is not None:
                _cluster_module().InProcessCluster.inherit(name, address)
                self.enter_test_mode()

    def enter_test_mode(self) -> None:
        """Make new connections write through an in-process cluster."""
        component_overrides[self.connection.alias] = _cluster_module().TEST_COMPONENTS
        test_runner_connections[self.connection.alias] = self.connection
        self._reset_connection()

    def leave_test_mode(self) -> None:
        """Make new connections write through the raftnode again."""
        component_overrides.pop(self.connection.alias, None)
        test_runner_connections.pop(self.connection.alias, None)
        self._reset_connection()

    def _reset_connection(self) -> None:
        """Close the connection and discard its client, so that both are recreated on next use."""
        self.connection.close()
        proposer = replication_of(self.connection).proposer
        proposer.disconnect()
        proposer.forget_client()

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        """Set up this database as a test mirror that uses the primary's in-process cluster."""
        super().set_as_test_mirror(primary_settings_dict)
        self._start_cluster(str(primary_settings_dict["NAME"]))

    def destroy_test_db(
        self, old_database_name: str | None = None, *args: Any, **kwargs: Any
    ) -> None:
        """Destroy the test database. If it has replaced a scratch database, switch back."""
        if self._is_reserved:
            return
        super().destroy_test_db(old_database_name, *args, **kwargs)
        if self._scratch and old_database_name:
            _cluster_module().InProcessCluster.close(self._scratch.paths[self.connection.alias])
            self._scratch.use(self.connection.alias, old_database_name)

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        if not test_database_name:
            return
        if _cluster_module().InProcessCluster.close(test_database_name, unregister=True):
            self.leave_test_mode()
        _remove_database_files(test_database_name)
        addresses = _read_addresses()
        if addresses.pop(_normalize_path(test_database_name), None) is not None:
            os.environ[_ADDRESSES_VARIABLE] = json.dumps(addresses)
        directories.remove_if_empty(Path(test_database_name).parent)

    # -- cleanup between tests ------------------------------------------------------------------

    @contextmanager
    def unreplicated(self) -> Iterator[None]:
        """Temporarily use Django's stock backend for the test database, bypassing replication.

        This has no effect in production, inside a transaction, or if the project has triggers that
        only fire during captured writes.
        """
        connection = self.connection
        alias = connection.alias
        connection.ensure_connection()
        client = replication_of(connection).client
        if (
            not isinstance(client, _cluster_module().InProcessClient)
            or connection.in_atomic_block
            or read_triggers(connection.connection).has_conditional_triggers
        ):
            yield
            return
        client.cluster.catch_up()
        connections[alias] = _stock_connection(connection)
        try:
            # A test database does not need to survive a power failure.
            connections[alias].cursor().execute("PRAGMA synchronous = OFF")
            # The next test may reset the sequences and expect primary keys to start at 1.
            connections[alias].cursor().execute("DELETE FROM raftdjango_key")
            yield
        finally:
            connections[alias].close()
            connections[alias] = connection
            client.cluster.notify_connections()

    def forget_changes(self) -> None:
        """Delete change events and `watch()` subscriptions to isolate tests from each other."""
        client = replication_of(self.connection).client
        if (
            isinstance(client, _cluster_module().InProcessClient)
            and not self.connection.in_atomic_block
        ):
            client.cluster.forget_changes()

    # -- parallel test runs ---------------------------------------------------------------------

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        """Return the settings for a clone, which is stored next to the source database."""
        settings = self.connection.settings_dict
        root, extension = os.path.splitext(str(settings["NAME"]))  # noqa: PTH122
        return {**settings, "NAME": f"{root}_{suffix}{extension}"}

    def clone_test_db(self, *args: Any, **kwargs: Any) -> None:
        """Clone the test database. Each worker makes its own copy of a reserved database."""
        if not self._is_reserved:
            super().clone_test_db(*args, **kwargs)

    def _clone_test_db(
        self,
        suffix: str,
        verbosity: int,
        keepdb: bool = False,  # noqa: FBT001, FBT002
    ) -> None:
        source = str(self.connection.settings_dict["NAME"])
        # Replace an existing clone even with --keepdb. The clone could be missing newer migrations,
        # and copying is fast.
        target = self.get_test_db_clone_settings(suffix)["NAME"]
        if verbosity >= 1:
            label = self._get_database_display_str(verbosity, target)  # type: ignore[attr-defined]
            self.log(f"Cloning test database for alias {label}...")
        # The parallel test processes are forked and must not inherit an open SQLite connection.
        _cluster_module().InProcessCluster.close(source)
        _remove_database_files(target)
        try:
            # Use the backup API, because a plain file copy would omit the write-ahead log.
            with (
                closing(sqlite3.connect(source)) as source_connection,
                closing(sqlite3.connect(target)) as target_connection,
            ):
                source_connection.backup(target_connection)
        except sqlite3.Error as error:
            self.log(f"Got an error cloning the test database: {error}")
            sys.exit(2)

    def setup_worker_connection(self, _worker_id: int) -> None:
        """Connect a parallel test process to its own clone of the test database."""
        if self._is_reserved:
            return
        settings = self.get_test_db_clone_settings(str(_worker_id))
        # Update the settings in place so that other threads also connect to the clone.
        self.connection.settings_dict.update(settings)
        self._start_cluster(str(settings["NAME"]))
        if self._scratch:
            self._scratch.use(self.connection.alias, str(settings["NAME"]))
        if os.environ.get("RUNNING_DJANGOS_TEST_SUITE") == "true":
            self.mark_expected_failures_and_skips()


def has_test_databases() -> bool:
    """Return whether `DATABASES` refers to any of this process's test databases."""
    names = (
        str(project_settings.DATABASES.get(alias, {}).get("NAME")) for alias in component_overrides
    )
    return any(_cluster_module().InProcessCluster.is_registered(name) for name in names)


def _prepare_scratch_databases() -> None:
    runs.start_if_testing()
    if runs.scratch:
        runs.scratch.create_tables()


def _cluster_module() -> ModuleType:
    """Import `testing.cluster` lazily, to avoid loading the applier in production."""
    from raftdjango.testing import cluster

    return cluster


def _stock_connection(connection: BaseDatabaseWrapper) -> BaseDatabaseWrapper:
    """Return an unreplicated connection to the same database, using Django's stock backend."""
    stock_class = next(
        base
        for base in type(connection).__mro__
        if issubclass(base, BaseDatabaseWrapper)
        and not issubclass(base, ReplicatedDatabaseWrapperMixin)
    )
    settings = connection.settings_dict
    options = {name: value for name, value in settings["OPTIONS"].items() if name != "raft"}
    return stock_class({**settings, "OPTIONS": options}, connection.alias)


def _read_addresses() -> dict[str, str]:
    return dict(json.loads(os.environ.get(_ADDRESSES_VARIABLE, "{}")))


def _normalize_path(name: str) -> str:
    return os.path.normpath(Path(name).absolute())


def _remove_database_files(name: Any) -> None:
    for suffix in ("", "-wal", "-shm"):
        Path(f"{name}{suffix}").unlink(missing_ok=True)
