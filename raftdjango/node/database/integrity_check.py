"""Runs SQLite's integrity check and computes the local table digests for a comparison.

A large database is read by a low-priority child process. Inside the raftnode, the SQLite driver
would acquire the GIL for every row, and each write would have to wait for the GIL many times. A
low-priority thread would be even worse, because it could be preempted while holding the GIL.

The child process is only an optimization. If it fails to return digests for any reason, the
raftnode reads the same snapshot itself. A database is therefore never considered corrupt based on
the child's result alone.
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

from raftdjango.formats.sql.estimates import CHECK_STEPS_PER_VALUE, ProgressEstimator
from raftdjango.formats.sql.integrity import corruption_clause, find_corruption
from raftdjango.node.applier.database import open_snapshot, register_functions
from raftdjango.node.applier.digests import Digests, database_digests

if TYPE_CHECKING:
    from raftdjango.utils.files.progress import ProgressCallback

logger = logging.getLogger("raftdjango.node")

CHILD_DATABASE_BYTES_MIN = 16 << 20
"""Minimum database size for using a child process. A smaller database can be read in about the time
that the child would need to import its modules."""
CHILD_START_TIMEOUT_S = 1.0
"""Maximum time that the applier waits for the child to open its snapshot. This usually takes about
30 ms."""
_CHILD_SCRIPT = """
import os, sqlite3, sys
connection = sqlite3.connect(sys.argv[1], uri=True, isolation_level=None)
connection.execute("BEGIN")
connection.execute("PRAGMA main.schema_version").fetchall()
os.write(1, b"+")
import site, threading
threading.Thread(target=lambda: os.read(0, 1) or os._exit(1), daemon=True).start()
site.main()
sys.path[:] = sys.argv[2:]
from raftdjango.node.database.integrity_check import run_child_check
run_child_check(connection)
"""
"""The source code of the child process. The child opens its snapshot before any slow imports,
because writes are blocked until then. The child exits when its standard input is closed, which
ensures that it does not outlive the raftnode."""
NICENESS = 10
"""At this niceness, the child receives a tenth of a CPU when it competes with a busy process. At a
lower priority, the child could be starved, and its open snapshot would cause SQLite's write-ahead
log to keep growing."""


class CorruptionFound(OSError):
    """Raised when SQLite's integrity check finds corruption."""

    def __init__(self, finding: str) -> None:
        super().__init__(corruption_clause(finding))
        self.finding = finding

    @property
    def message(self) -> str:
        """The error as a complete sentence."""
        return f"The node found that {self}."


class IntegrityCheck:
    """Checks a snapshot of a database and computes its digests.

    The constructor opens the snapshot. No transaction may commit in the meantime, because the
    raftnode and the child process must see the same data.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection = open_snapshot(path)
        self._is_stopped = False
        self.progress = 0, 0
        """The amount of work completed and the estimated total."""
        self.stale_indexes: set[str] = set()
        """The computed indexes that do not match their tables. Valid only after `run` returns."""
        self._child: subprocess.Popen[bytes] | None = None
        with suppress(OSError):
            if path.stat().st_size >= CHILD_DATABASE_BYTES_MIN:
                self._child = _start_child(path)

    def run(self) -> Digests:
        """Block until the digests are computed, and return them or raise `CorruptionFound`."""
        with closing(self._connection) as connection:
            if self._child is not None:
                digests = self._read_child_output(self._child)
                if digests:
                    return digests
            self._on_progress(0, 0)
            return check_and_digest(connection, self._on_progress, self.stale_indexes)

    def stop(self) -> None:
        """Cancel the check, causing `run` to raise an exception. This method is thread-safe."""
        self._is_stopped = True
        if self._child is not None:
            self._child.kill()

    def _on_progress(self, done: int, total: int) -> None:
        if self._is_stopped:
            raise InterruptedError("The comparison was cancelled.")
        self.progress = done, total

    def _read_child_output(self, child: subprocess.Popen[bytes]) -> Digests | None:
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
            _log_fallback(
                f"The child process that was checking {self._path} exited with status "
                f"{child.returncode}."
            )
        return None


def check_and_digest(
    connection: sqlite3.Connection, progress: ProgressCallback, stale_indexes: set[str]
) -> Digests:
    """Check a snapshot and return its digests. Raise `CorruptionFound` if the check fails.

    The reported progress is an estimate. The names of stale indexes are added to `stale_indexes`.
    """
    estimator = ProgressEstimator(connection, progress, 2 * CHECK_STEPS_PER_VALUE)
    with estimator.counting():
        # A separate check is needed because the digests do not cover indexes or free pages.
        if finding := find_corruption(connection, on_stale=stale_indexes.add):
            raise CorruptionFound(finding)
    with estimator.counting(weight=2):  # A digest step takes twice as long as a check step.
        digests = database_digests(connection)
    if not connection.in_transaction:
        # Without the read transaction, the digests may include later writes.
        raise OSError("SQLite aborted the read transaction because of an error.")
    return digests


def _start_child(path: Path) -> subprocess.Popen[bytes] | None:
    """Start the child process and wait for it to open its snapshot. Return None on failure."""
    uri = f"{path.absolute().as_uri()}?mode=ro"
    try:
        child = subprocess.Popen(  # noqa: S603
            [sys.executable, "-S", "-P", "-c", _CHILD_SCRIPT, uri, *map(str, sys.path)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
    except OSError as error:
        _log_fallback(f"Could not start a child process to check {path}: {error}.")
        return None
    assert child.stdout is not None
    with selectors.PollSelector() as selector:
        selector.register(child.stdout, selectors.EVENT_READ)
        if selector.select(CHILD_START_TIMEOUT_S) and child.stdout.read(1) == b"+":
            return child
    with child:
        child.kill()
    _log_fallback(f"The child process did not open {path} within {CHILD_START_TIMEOUT_S:g} s.")
    return None


def _log_fallback(reason: str) -> None:
    logger.warning(
        "%s The raftnode will read the database itself, which slows down writes until the "
        "comparison is complete.",
        reason,
    )


def lower_priority() -> None:
    """Lower the CPU priority of this process, which must be the only process in its session."""
    os.nice(NICENESS)
    # Linux may divide CPU time among sessions before it considers the niceness of a process. See
    # "autogroup" in sched(7).
    with suppress(OSError):
        Path("/proc/self/autogroup").write_text(str(NICENESS))


def run_child_check(connection: sqlite3.Connection) -> None:
    """Run the check in the child process, writing progress and results to stdout as JSON lines."""

    def send(**message: object) -> None:
        sys.stdout.write(json.dumps(message) + "\n")
        sys.stdout.flush()

    def send_progress(done: int, total: int) -> None:
        send(done=done, total=total)

    lower_priority()
    register_functions(connection)
    stale_indexes: set[str] = set()
    try:
        digests = check_and_digest(connection, send_progress, stale_indexes)
    except (OSError, sqlite3.Error) as error:
        sys.exit(f"The integrity check failed in the child process: {error}")
    send(stale_indexes=sorted(stale_indexes))
    send(digests=digests)
