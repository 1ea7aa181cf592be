"""Detects what a site that is still running does to a restore.

A restore cannot pause replicas, or the services that an operator manages. If the operator has not
stopped them all, two things can go wrong:

* A task runs after the files have been prepared, so it is not held, and would run again.
* The uploads are restored before the rows. If a request deletes a row and its file in between, only
  the row returns.
"""

from __future__ import annotations

import sqlite3
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.conf import database_path
from raftdjango.formats.sql.schema import has_table
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.local_node import node_client
from raftdjango.ops.restore.tasks import compare_tasks
from raftdjango.ops.text.lists import format_list
from raftdjango.storage.tables import FILE_TABLE, display_name

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

CATCH_UP_TIMEOUT_S = 600
"""Other nodes may still be applying the restore."""
STOP_ADVICE = "stop the web servers, the workers and the scheduler on all machines"
_LIST_UPLOADS_SQL = "SELECT bucket, name, sha256 FROM raft_file"


class InterferenceCheck:
    """Compares the running site with the prepared files, from before they are sent."""

    def __init__(
        self, files: Mapping[str, Path], cleanup: ExitStack, *, may_repeat_tasks: bool
    ) -> None:
        """`files` must be in the order of their commits."""
        self._may_repeat_tasks = may_repeat_tasks
        self._repeated_tasks: list[str] = []
        # A connection keeps its file readable after the file has been renamed.
        self._sources = {}
        for alias, path in files.items():
            uri = f"{path.absolute().as_uri()}?mode=ro&immutable=1"
            source = sqlite3.connect(uri, uri=True, isolation_level=None)
            self._sources[alias] = cleanup.enter_context(closing(source))
        # The applier modifies a file when it installs that file, so list the uploads now.
        self._uploads = {
            alias: cleanup.enter_context(_listing_uploads(source))
            for alias, source in list(self._sources.items())[:-1]
            if has_table(source, FILE_TABLE)
        }

    def before_first_change(self) -> None:
        """Raise `OperationAborted` if the restore would now repeat a task without consent."""
        if tasks := [task for alias in self._sources for task in self._find_repeated(alias)]:
            raise OperationAborted(
                "Nothing was changed, because these tasks have started since the restore was "
                f"prepared, and would run again:\n{format_list(tasks)}\n"
                f"To restore the site, {STOP_ADVICE}, and run the command again."
            )

    def before_commit(self, alias: str) -> None:
        """Remember the tasks that have run while the earlier databases were being replaced."""
        if alias in self._sources:
            self._repeated_tasks += self._find_repeated(alias)

    def after_last_change(self) -> None:
        """Raise `OperationAborted` if the restored site is not what the operator has confirmed."""
        problems = []
        if self._repeated_tasks:
            problems.append(
                "These tasks started during the restore, so they were not held, and will run "
                f"again:\n{format_list(self._repeated_tasks)}"
            )
        if names := sorted(name for alias in self._uploads for name in self._find_deleted(alias)):
            problems.append(
                "The site deleted or replaced some of the restored uploads during the restore "
                f"({len(names):,} in total):\n{format_list(names)}\n"
                f"If restored rows need these files, {STOP_ADVICE}, and repeat the restore, which "
                "discards all later writes. If you gave a relative time, use the exact time from "
                "the preview."
            )
        if problems:
            raise OperationAborted("\n".join(["All databases have been restored.", *problems]))

    def _find_repeated(self, alias: str) -> list[str]:
        if self._may_repeat_tasks:
            return []
        node_client(alias).refresh(timeout_s=CATCH_UP_TIMEOUT_S)
        others = [database_path(other) for other in self._sources if other != alias]
        tasks = compare_tasks(self._sources[alias], database_path(alias), others)
        return [*tasks.repeated, *tasks.repeated_runs]

    def _find_deleted(self, alias: str) -> Iterator[str]:
        node_client(alias).refresh(timeout_s=CATCH_UP_TIMEOUT_S)
        with closing(connect_read_only(database_path(alias))) as database:
            for *upload, sha256 in self._uploads[alias].execute(_LIST_UPLOADS_SQL):
                current = database.execute(
                    "SELECT sha256 FROM raft_file WHERE bucket = ? AND name = ?", upload
                )
                if current.fetchall() != [(sha256,)]:
                    yield display_name(*upload)


@contextmanager
def _listing_uploads(source: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Yield a temporary database with the names and digests of the uploads."""
    with closing(sqlite3.connect("")) as listing:
        listing.execute("CREATE TABLE raft_file (bucket, name, sha256)")
        listing.executemany(
            "INSERT INTO raft_file VALUES (?, ?, ?)", source.execute(_LIST_UPLOADS_SQL)
        )
        yield listing
