"""Temporary replacements for the databases of the cache, uploads, channel layer and broker.

Django's own test databases do not suit these features. Django creates them late and only for the
tests that list them, and a `TestCase` hides their rows from other threads. A *scratch database*
exists for the whole test run instead, and every test may connect to it. Its writes are committed,
and `checkpoint()` undoes them after each test.

Django never manages a reserved database. Any other database may also hold models, so if a test
lists its alias, Django creates a test database as usual, which then serves as the scratch database.
"""

from __future__ import annotations

import json
import os
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import connections

from raftdjango.backends.sqlite3.replication import unguarded_aliases
from raftdjango.conf import CONFIGURED_NAME, configured_path
from raftdjango.testing import contents, directories
from raftdjango.testing.cluster import InProcessCluster
from raftdjango.testing.runs import SCRATCH_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.testing.contents import Contents


class ScratchDatabases:
    """The scratch databases of this process."""

    def __init__(self) -> None:
        self.paths: dict[str, str] = {}
        """The current file of each alias."""
        self._directory: Path | None = None
        """The directory that `create()` has made."""
        self._owner_pid: int | None = None
        """The process that runs the clusters."""
        self._needs_tables = False
        self._main_database: Path | None = None

    # -- setup ----------------------------------------------------------------------------------

    def create(self, aliases: list[str]) -> None:
        """Replace each database with an empty one."""
        parent = directories.choose(keepdb=False)
        directories.create(parent)
        self._directory = Path(tempfile.mkdtemp(dir=parent))
        self._owner_pid = os.getpid()
        for alias in aliases:
            self.use(alias, str(self._directory / f"{alias}.sqlite3"))
        self._needs_tables = True

    def join(self, inherited: dict[str, list[str]]) -> None:
        """In a spawned process, share the scratch databases of the parent."""
        for alias, (path, address) in inherited.items():
            InProcessCluster.inherit(path, address)
            self._redirect(alias, path)

    def separate_from_parent(self) -> None:
        """In a worker of `--parallel`, switch to private copies of the parent's databases."""
        if self._owner_pid == os.getpid():
            return
        self._owner_pid = os.getpid()
        self._directory = None  # The parent removes the directory, including the copies.
        for alias, path in self.paths.items():
            if not InProcessCluster.is_local(path):  # Otherwise, Django has cloned the database.
                parent_contents = self.read(alias)
                self.use(alias, f"{path}.{os.getpid()}")
                self.write(alias, parent_contents)

    def move(self, alias: str, path: str) -> None:
        """Move the cache entries and uploads to a test database that Django manages."""
        moved = contents.select(self.read(alias), contents.CACHE_PREFIX, contents.FILES_PREFIX)
        InProcessCluster.close(self.paths[alias])
        self.use(alias, path)
        self.write(alias, moved)

    def use(self, alias: str, path: str) -> None:
        """Make a file the scratch database of an alias, in this process and its future children."""
        InProcessCluster.register(path)
        self._redirect(alias, path)
        published = json.loads(os.environ.get(SCRATCH_VARIABLE, "{}"))
        published[str(configured_path(alias))] = [path, InProcessCluster.address()]
        os.environ[SCRATCH_VARIABLE] = json.dumps(published)

    def _redirect(self, alias: str, path: str) -> None:
        connection: Any = connections[alias]
        connection.creation.enter_test_mode()
        connection.settings_dict.setdefault(CONFIGURED_NAME, connection.settings_dict["NAME"])
        connection.settings_dict["NAME"] = path
        self.paths[alias] = path
        unguarded_aliases.add(alias)

    def create_tables(self) -> None:
        """Create the tables of the channel layer and the broker, once their models are loaded."""
        if not (self._needs_tables and apps.ready):
            return
        self._needs_tables = False
        models = [
            model for model in apps.get_models() if model._meta.db_table in contents.MODEL_TABLES
        ]
        for alias in self.paths:
            # The thread's own connection may be in the middle of connecting.
            with (
                closing(connections.create_connection(alias)) as connection,
                connection.schema_editor(atomic=False) as editor,
            ):
                for model in models:
                    editor.create_model(model)

    # -- isolation ------------------------------------------------------------------------------

    def read(self, alias: str) -> Contents:
        """Return the committed contents of a database."""
        return InProcessCluster.of(self.paths[alias]).read_contents()

    def write(self, alias: str, new_contents: Contents) -> None:
        """Replace the contents of a database."""
        InProcessCluster.of(self.paths[alias]).write_contents(new_contents)

    def checkpoint(self) -> Callable[[], None]:
        """Return a function that resets all scratch databases to their current contents."""
        self.create_tables()
        saved = {alias: self.read(alias) for alias in self.paths}

        def reset() -> None:
            for alias, saved_contents in saved.items():
                # A `TestCase` that lists the alias rolls back, and may hold SQLite's write lock.
                if not connections[alias].in_atomic_block:
                    self.write(alias, saved_contents)

        return reset

    # -- --keepdb -------------------------------------------------------------------------------

    def load_kept_files(self, main_database: Path, *, is_reused: bool) -> None:
        """Load the uploads of a reused test database, whose data migrations will not run again."""
        self._main_database = main_database
        for alias in self.paths:
            path = Path(f"{main_database}-{alias}")
            if is_reused and path.exists():
                with closing(sqlite3.connect(path)) as connection:
                    self.write(alias, self.read(alias) | contents.read(connection))

    def keep_files(self) -> None:
        """Store the uploads next to the default test database, or delete them if it is gone."""
        if self._main_database is None:
            return
        for alias in self.paths:
            path = Path(f"{self._main_database}-{alias}")
            files = contents.select(self.read(alias), contents.FILES_PREFIX)
            if files and self._main_database.exists():
                with closing(sqlite3.connect(path)) as connection:
                    contents.write(connection, files)
            else:
                path.unlink(missing_ok=True)

    # -- teardown -------------------------------------------------------------------------------

    def close(self) -> None:
        """Close the databases, and delete them if this process has created them."""
        for alias in self.paths:
            connections[alias].close()
        if self._directory is None or self._owner_pid != os.getpid():
            return
        self.keep_files()
        for path in self.paths.values():
            InProcessCluster.close(path, unregister=True)
        shutil.rmtree(self._directory, ignore_errors=True)
        directories.remove_if_empty(self._directory.parent)
        os.environ.pop(SCRATCH_VARIABLE, None)

    def restore_settings(self) -> None:
        """Point the aliases at their real databases again."""
        for alias in self.paths:
            connection: Any = connections[alias]
            connection.creation.leave_test_mode()
            connection.settings_dict["NAME"] = connection.settings_dict.pop(CONFIGURED_NAME)
            unguarded_aliases.discard(alias)
