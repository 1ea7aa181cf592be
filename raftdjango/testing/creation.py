"""Creates and destroys test databases, and switches their connections to the in-process cluster."""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import shutil
import sqlite3
import sys
import tempfile
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.conf import settings as project
from django.db import connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.sqlite3 import creation

from raftdjango.backends.sqlite3.base import ReplicatedDatabaseWrapperMixin
from raftdjango.backends.sqlite3.capture.project_triggers import read_triggers
from raftdjango.backends.sqlite3.replication import part_overrides, replication_of
from raftdjango.fileio.unix import may_be_alive

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

SHARED_MEMORY = Path("/dev/shm")  # noqa: S108 - a folder of our own is made in it
_PREFIX = f"raftdjango-test-{os.getuid() if hasattr(os, 'getuid') else 0}"
_RUN = os.getpid()
_NAMED = "RAFTDJANGO_TEST_DATABASES"
"""The environment variable that tells spawned processes the address of each named test database."""


class DatabaseCreation(creation.DatabaseCreation):
    """Puts test databases into files, since SQLite's shared-cache memory locks whole tables."""

    _keepdb = False

    # -- names ----------------------------------------------------------------------------------

    def _get_test_db_name(self) -> str:
        settings = self.connection.settings_dict
        name = str(settings["TEST"]["NAME"] or "")
        # pytest-django derives this name for each xdist worker, and it is no valid path if NAME is
        # one.
        derived = f"test_{settings['NAME']}"
        suffix = name.removeprefix(derived) if name.startswith(derived) else ""
        if name and not suffix and not self.is_in_memory_db(name):
            return name
        return str(self._test_folder() / f"{self.connection.alias}{suffix}.sqlite3")

    def _test_folder(self) -> Path:
        """Return a folder in memory if possible. Without `--keepdb`, each run has its own."""
        root = SHARED_MEMORY if os.access(SHARED_MEMORY, os.W_OK) else Path(tempfile.gettempdir())
        if not self._keepdb:
            return root / f"{_PREFIX}-{_RUN}"
        return (
            root / f"{_PREFIX}-kept-{hashlib.blake2b(bytes(Path.cwd()), digest_size=6).hexdigest()}"
        )

    # -- making and destroying ------------------------------------------------------------------

    def create_test_db(self, *args: Any, **kwargs: Any) -> str:
        """Make the test database, and have its writes applied in this process."""
        # Django 6.1 deprecates `serialize`, so the arguments are passed on just as they were given.
        create = super().create_test_db
        given = inspect.signature(create).bind(*args, **kwargs).arguments
        self._keepdb = given.get("keepdb", False)
        name: str = create(*args, **kwargs)
        # Tests need none of the triggers that have captured what migrations wrote.
        self.connection.close()
        return name

    def _create_test_db(self, verbosity: int, autoclobber: bool, keepdb: bool = False) -> str:  # noqa: FBT001, FBT002
        directory = Path(self._get_test_db_name()).parent
        if directory.name.startswith(_PREFIX):
            _remove_abandoned(directory.parent)
            directory.mkdir(exist_ok=True)
        if not Path(self._get_test_db_name()).exists():
            verbosity = 0  # Django would say that it destroys an old one.
        name: str = super()._create_test_db(verbosity, autoclobber, keepdb)  # type: ignore[misc]
        if not keepdb:
            _remove(name)
        self._serve(name)
        return name

    def _serve(self, name: str) -> None:
        """Have this process apply the file's writes, also those of processes that know its name."""
        self._switch_to_tests()
        clusters = _cluster().InProcessCluster
        clusters.allow(name)
        if not Path(name).parent.name.startswith(_PREFIX):
            os.environ[_NAMED] = json.dumps(_named() | {_key(name): clusters.address()})

    def follow_parent(self) -> None:
        """Enter test mode if a test has started this process, and it opens that test's database."""
        if _NAMED in os.environ and self.connection.alias not in part_overrides:
            name = str(self.connection.settings_dict["NAME"])
            if (address := _named().get(_key(name))) is not None:
                _cluster().InProcessCluster.inherit(name, address)
                self._switch_to_tests()

    def _switch_to_tests(self) -> None:
        part_overrides[self.connection.alias] = _cluster().PARTS
        self._reconnect()

    def _reconnect(self) -> None:
        """Have the connection build its parts anew."""
        self.connection.close()
        proposer = replication_of(self.connection).proposer
        proposer.disconnect()
        proposer.forget_client()

    def set_as_test_mirror(self, primary_settings_dict: dict[str, Any]) -> None:
        """Have a mirror's writes applied in this process too."""
        super().set_as_test_mirror(primary_settings_dict)
        self._serve(str(primary_settings_dict["NAME"]))

    def _destroy_test_db(self, test_database_name: str, verbosity: int) -> None:
        if test_database_name:
            if _cluster().InProcessCluster.close(test_database_name, forget=True):
                part_overrides.pop(self.connection.alias, None)
                self._reconnect()
            _remove(test_database_name)
            if (named := _named()).pop(_key(test_database_name), None) is not None:
                os.environ[_NAMED] = json.dumps(named)
            directory = Path(test_database_name).parent
            if directory.name.startswith(_PREFIX) and not any(directory.iterdir()):
                directory.rmdir()

    # -- between tests --------------------------------------------------------------------------

    @contextmanager
    def unreplicated(self) -> Iterator[None]:
        """Let Django's stock backend write to the test database inside, without capture.

        This changes nothing in production, inside a transaction, or if the project has triggers
        that fire only in captured writes.
        """
        connection, alias = self.connection, self.connection.alias
        connection.ensure_connection()
        client = replication_of(connection).client
        if (
            not isinstance(client, _cluster().InProcessClient)
            or connection.in_atomic_block
            or read_triggers(connection.connection).conditional
        ):
            yield
            return
        stock = next(
            each
            for each in type(connection).__mro__
            if issubclass(each, BaseDatabaseWrapper)
            and not issubclass(each, ReplicatedDatabaseWrapperMixin)
        )
        options = {k: v for k, v in connection.settings_dict["OPTIONS"].items() if k != "raft"}
        connections[alias] = stock({**connection.settings_dict, "OPTIONS": options}, alias)
        try:
            # No test database has to outlive a power cut.
            connections[alias].cursor().execute("PRAGMA synchronous = OFF")
            # The next test may reset the sequences, and then expects keys from 1 on.
            connections[alias].cursor().execute("DELETE FROM raftdjango_key")
            yield
        finally:
            connections[alias].close()
            connections[alias] = connection
            client.cluster.follow()

    def forget_changes(self) -> None:
        """Keep the changes and watchers of one test from reaching the next."""
        client = replication_of(self.connection).client
        if isinstance(client, _cluster().InProcessClient) and not self.connection.in_atomic_block:
            client.cluster.forget_changes()

    # -- parallel runs --------------------------------------------------------------------------

    def get_test_db_clone_settings(self, suffix: str) -> dict[str, Any]:
        """Return the settings of a clone, whose file lies beside the original."""
        settings = self.connection.settings_dict
        root, extension = os.path.splitext(str(settings["NAME"]))  # noqa: PTH122 - keeps the folder
        return {**settings, "NAME": f"{root}_{suffix}{extension}"}

    def _clone_test_db(self, suffix: str, verbosity: int, keepdb: bool = False) -> None:  # noqa: FBT001, FBT002
        source = str(self.connection.settings_dict["NAME"])
        # A kept clone is replaced too: it would lack later migrations, and copying is quick.
        target = self.get_test_db_clone_settings(suffix)["NAME"]
        if verbosity >= 1:
            shown = self._get_database_display_str(verbosity, target)  # type: ignore[attr-defined]
            self.log(f"Cloning test database for alias {shown}...")
        # Workers are forked: no connection of this process may be open in them.
        _cluster().InProcessCluster.close(source)
        _remove(target)
        try:
            # A copy of the file alone would lack what is still in its write-ahead log.
            with closing(sqlite3.connect(source)) as one, closing(sqlite3.connect(target)) as other:
                one.backup(other)
        except sqlite3.Error as error:
            self.log(f"Got an error cloning the test database: {error}")
            sys.exit(2)

    def setup_worker_connection(self, _worker_id: int) -> None:
        """Switch a worker of a parallel run to its own clone."""
        settings = self.get_test_db_clone_settings(str(_worker_id))
        # The dictionary is changed in place, so that other threads connect to the clone too.
        self.connection.settings_dict.update(settings)
        self._serve(str(settings["NAME"]))
        if os.environ.get("RUNNING_DJANGOS_TEST_SUITE") == "true":
            self.mark_expected_failures_and_skips()


def has_test_databases() -> bool:
    """Return whether `DATABASES` names a test database of this process."""
    names = (str(project.DATABASES.get(alias, {}).get("NAME")) for alias in part_overrides)
    return any(_cluster().InProcessCluster.is_allowed(name) for name in names)


def _cluster() -> ModuleType:
    """Return `testing.cluster`, imported late so that production does not load the applier."""
    from raftdjango.testing import cluster

    return cluster


def _named() -> dict[str, str]:
    return dict(json.loads(os.environ.get(_NAMED, "{}")))


def _key(name: str) -> str:
    return os.path.normpath(Path(name).absolute())


def _remove(name: Any) -> None:
    for ending in ("", "-wal", "-shm"):
        Path(f"{name}{ending}").unlink(missing_ok=True)


def _remove_abandoned(root: Path) -> None:
    """Remove the folders of killed runs, which would otherwise stay in memory."""
    for directory in root.glob(f"{_PREFIX}-*"):
        process = directory.name.removeprefix(f"{_PREFIX}-")
        if process.isdigit() and not may_be_alive(int(process)):
            shutil.rmtree(directory, ignore_errors=True)
