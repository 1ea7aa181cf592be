"""A node's own work in a comparison: SQLite checks the file, and the tables get their digests.

A large database is read by a child process of low priority. In the raftnode the driver would take
the GIL for every row, and each write would wait for it many times. A thread of low priority would
be worse, since it could be kept waiting while it holds the GIL.

The child only saves work. If it brings no digests, for whatever reason, the raftnode reads the
same snapshot itself. So the child's word never makes a database count as damaged.
"""

from __future__ import annotations

import json
import logging
import os
import selectors
import sqlite3
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.applier.database import open_snapshot, register_functions
from raftdjango.applier.digests import Digests, database_digests
from raftdjango.sql.estimates import CHECK_STEPS, ProgressEstimator
from raftdjango.sql.integrity import find_corruption

if TYPE_CHECKING:
    from raftdjango.fileio.progress import Progress

logger = logging.getLogger("raftdjango.node")

CHILD_FROM_BYTES = 16 << 20
"""A smaller database is read in about the time that the child needs for its imports."""
CHILD_START_S = 1.0
"""How long the applier waits at most for the child's snapshot. It takes some 30 ms."""
_CHILD = """
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], uri=True, isolation_level=None)
connection.execute("BEGIN")
connection.execute("PRAGMA main.schema_version").fetchall()
os.write(1, b"+")
import site, threading
threading.Thread(target=lambda: os.read(0, 1) or os._exit(1), daemon=True).start()
site.main()
sys.path[:] = sys.argv[2:]
from raftdjango.node.database.integrity_check import examine_for_parent
examine_for_parent(connection)
"""
"""The child's program. Writes wait for its snapshot, so that comes before all slow imports. It ends
with its standard input, and so with the raftnode.
"""
NICENESS = 10
"""Beside a busy process the child gets a tenth of a processor. With less it would starve, while its
snapshot makes SQLite's write-ahead log grow.
"""


class Damaged(OSError):
    """SQLite's check has found damage."""

    def __init__(self, finding: str) -> None:
        super().__init__(f"its database is damaged ({finding})")
        self.finding = finding


class Examination:
    """The reading of a database as it is when this object is made. Nothing may commit meanwhile."""

    def __init__(self, path: Path) -> None:
        self._path, self._connection = path, open_snapshot(path)
        self._is_stopped = False
        self.progress = 0, 0
        """How much is done, and how much there is in all."""
        self.stale_indexes: set[str] = set()
        """The computed indexes that do not match their tables. Read this after `run`."""
        self._child: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            if path.stat().st_size >= CHILD_FROM_BYTES:
                self._child = _start_child(path)

    def run(self) -> Digests:
        """Return the digests, or raise `Damaged`. This blocks."""
        with closing(self._connection) as connection:
            if self._child is not None and (digests := self._hear(self._child)):
                return digests
            self._on_progress(0, 0)
            return examine(connection, self._on_progress, self.stale_indexes)

    def stop(self) -> None:
        """Have `run` fail soon, unless it has ended. Any thread may call this."""
        self._is_stopped = True
        if self._child is not None:
            self._child.kill()

    def _on_progress(self, done: int, total: int) -> None:
        if self._is_stopped:
            raise InterruptedError("the comparison was given up")
        self.progress = done, total

    def _hear(self, child: subprocess.Popen[bytes]) -> Digests | None:
        assert child.stdout is not None
        with child, suppress(ValueError):
            for line in child.stdout:
                match json.loads(line):
                    case {"done": done, "total": total}:
                        self._on_progress(done, total)
                    case {"stale_indexes": list(names)}:
                        self.stale_indexes.update(names)
                    case {"digests": dict(digests)}:
                        return digests
        if not self._is_stopped:
            _warn_of_child(self._path, f"has ended with {child.returncode}")
        return None


def examine(connection: sqlite3.Connection, progress: Progress, stale: set[str]) -> Digests:
    """Return the digests of a snapshot, or raise `Damaged`. The progress is an estimate.

    The names of stale indexes are added to `stale`.
    """
    estimate = ProgressEstimator(connection, progress, 2 * CHECK_STEPS)
    with estimate.counting():
        # The digests do not read indexes and free pages.
        if finding := find_corruption(connection, on_stale=stale.add):
            raise Damaged(finding)
    with estimate.counting(weight=2):  # These steps take twice as long.
        digests = database_digests(connection)
    if not connection.in_transaction:  # The digests may be of a later state.
        raise OSError("an error has made SQLite end the read transaction")
    return digests


def _start_child(path: Path) -> subprocess.Popen[bytes] | None:
    """Return a child that has begun a read transaction, or None if none does so in time."""
    uri = f"{path.absolute().as_uri()}?mode=ro"
    try:
        child = subprocess.Popen(  # noqa: S603
            [sys.executable, "-S", "-P", "-c", _CHILD, uri, *map(str, sys.path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
    except OSError as error:
        _warn_of_child(path, f"cannot be started ({error})")
        return None
    assert child.stdout is not None
    with selectors.PollSelector() as selector:
        selector.register(child.stdout, selectors.EVENT_READ)
        if selector.select(CHILD_START_S) and child.stdout.read(1) == b"+":
            return child
    with child:
        child.kill()
    _warn_of_child(path, f"has not opened it within {CHILD_START_S:g} s")
    return None


def _warn_of_child(path: Path, what: str) -> None:
    logger.warning(
        "The process that was to read %s for a comparison %s. The raftnode reads it instead, "
        "which slows writes down until the comparison has ended.",
        path,
        what,
    )


def lower_priority() -> None:
    """Let this process, which is alone in its session, give way to all others."""
    os.nice(NICENESS)
    # Linux may share the processors among sessions first: see "autogroup" in sched(7).
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(NICENESS))


def examine_for_parent(connection: sqlite3.Connection) -> None:
    """Be the child: write the progress and then the digests as lines of JSON."""

    def tell(**facts: object) -> None:
        sys.stdout.write(json.dumps(facts) + "\n")
        sys.stdout.flush()

    lower_priority()
    register_functions(connection)
    stale: set[str] = set()
    try:
        digests = examine(connection, lambda done, total: tell(done=done, total=total), stale)
    except (OSError, sqlite3.Error) as error:
        sys.exit(f"A comparison's process gives up: {error}")
    tell(stale_indexes=sorted(stale))
    tell(digests=digests)
