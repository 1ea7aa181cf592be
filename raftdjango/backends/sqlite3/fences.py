"""Keeps the block of a named lock from committing anything after the lock has been lost.

A process holds a lock for as long as its slot is in the lock's queue (see `raftdjango/locks.py`).
Before each commit in the block, `check()` therefore looks for that slot:

* **In the lock's own database**, the check is atomic with the commit. The applier rejects a
  transaction if anything has been written since its snapshot, and `Proposer` gives a blind write
  the same condition for the table of slots.
* **Any other database** has no common log with the lock, so the check comes just before the commit.
  It waits for current data first, because a process that has been paused cannot trust its clock.

The fences are stored in a context variable, so they propagate to asyncio tasks and asgiref threads.
A job's program is a separate process, which finds the job's fence in its environment.
"""

from __future__ import annotations

import functools
import json
import os
import time
from contextlib import closing, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NoReturn

from django.db import connections
from django.db.backends.signals import connection_created

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.conf import database_path, get_settings, replicated_aliases
from raftdjango.exceptions import LockLost
from raftdjango.formats.sql.classify import WRITE_KINDS, classify

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

SLOTS_TABLE = "raft_lock_place"
LOCK_TABLES = frozenset({SLOTS_TABLE, "raft_named_lock", "raft_job_run"})
"""The tables of the named locks, and of the claims on scheduled runs."""
JOB_LOCK_VARIABLE = "RAFTDJANGO_JOB_LOCK"
WATCHDOG_DELAY_S_MAX = 1.0
"""If the watchdog has not checked a write lock for this long, the process may have been paused."""
_INDEX_IF_HELD_SQL = (
    "SELECT applied_index FROM main.raftdjango_state "
    f"WHERE EXISTS (SELECT 1 FROM main.{SLOTS_TABLE} WHERE lock_id = ? AND token = ?)"
)


class Fence:
    """Identifies a slot in a lock's queue, and checks that the slot still exists."""

    def __init__(self, name: Any, *, using: str, token: int = 0) -> None:
        self.name = name
        self.using = using
        self.token = token
        """The fencing token, which is greater than the token of every earlier holder.

        An external service can reject requests from a process that has lost the lock by comparing
        this token with the highest token it has seen.
        """
        self.lost = False
        """Whether this process has released the lock or has detected that it lost the lock."""
        self._block_pid: int | None = None
        """The process that is running the lock's block, or None outside the block."""
        self._may_have_committed = False

    def _raise_lost(self) -> NoReturn:
        self.lost = True
        raise LockLost(
            f"The lock {self.name!r} was lost, because this process did not renew its lease in "
            "time or the database was restored. Another process may now hold the lock. Stop the "
            "work that requires it."
        )

    def _index_if_held(self, database: Any) -> int:
        """Return the log index at which `database` shows the slot, or raise `LockLost`."""
        # A project may name its lock with a number, a UUID or a member of an enumeration.
        name = self.name if isinstance(self.name, str) else str(self.name)
        rows = _rows(database, _INDEX_IF_HELD_SQL, (name, self.token))
        if self.lost or not rows:
            self._raise_lost()
        return int(rows[0][0])


_fences: ContextVar[tuple[Fence, ...]] = ContextVar("raftdjango_fences", default=())
_is_exempt = ContextVar("raftdjango_is_unfenced", default=False)
committed_blocks = ContextVar("raftdjango_committed_blocks", default=0)
"""The number of blocks that the running code has left after they may have committed something."""


def enter(fence: Fence) -> None:
    """Make the caller's commits depend on a lock, until `leave()` is called."""
    fence._block_pid = os.getpid()
    _fences.set((*_own_fences(), fence))
    for connection in connections.all(initialized_only=True):
        _watch_unreplicated(connection)


def leave(fence: Fence) -> bool:
    """End a lock's block. Return whether the block may have committed something."""
    fence._block_pid = None  # Tasks that outlive the block have copies of the context.
    _fences.set(_own_fences())
    if fence._may_have_committed:
        committed_blocks.set(committed_blocks.get() + 1)
    return fence._may_have_committed


def _own_fences() -> tuple[Fence, ...]:
    # A forked child would not notice the end of its parent's block, and could never write again.
    return tuple(fence for fence in _fences.get() if fence._block_pid == os.getpid())


def active() -> tuple[Fence, ...]:
    """Return the fences that the caller's commits depend on."""
    return () if _is_exempt.get() else (*_job_fences(), *_own_fences())


@contextmanager
def unfenced() -> Iterator[None]:
    """Exempt the block's writes. Use this for cleanup that must happen even if a lock is lost."""
    token = _is_exempt.set(True)
    try:
        yield
    finally:
        _is_exempt.reset(token)


def check(connection: Any) -> int | None:
    """Raise `LockLost` unless the caller still holds its locks, before a commit on a database.

    Return a log index at which the locks in that same database were held, or None if it has none.
    """
    alias = connection.alias
    fences = active()
    for fence in fences:
        if fence.using != alias:
            verify(fence, get_settings().commit_timeout_s)
    return min(
        (fence._index_if_held(connection.connection) for fence in fences if fence.using == alias),
        default=None,
    )


def verify(fence: Fence, timeout_s: float) -> None:
    """Wait for the current data of a lock's database. Raise `LockLost` if the slot is gone."""
    connection: Any = connections[fence.using]
    connection.close_if_health_check_failed()
    connection.ensure_connection()
    transaction = connection.replication.transaction
    with connection.wrap_database_errors:
        if not transaction.needs_locks or _excludes_other_writers(transaction):
            fence._index_if_held(connection.connection)
            return
        connection.replication.proposer.refresh(timeout_s, may_skip_migration=True)
        if not transaction.is_open:
            connection.close_if_health_check_failed()  # The wait may have replaced the file.
            connection.ensure_connection()
            fence._index_if_held(connection.connection)
            return
        # The snapshot of the open transaction may be older than the loss of the lock.
        with closing(connect_read_only(database_path(fence.using))) as database:
            fence._index_if_held(database)


def _excludes_other_writers(transaction: Any) -> bool:
    """Return whether a transaction has written and holds the write lock, so its data is current.

    Such a transaction blocks the applier, so it could wait for newer entries in vain.
    """
    hold = transaction.lock.hold
    if hold is None or hold.is_lost or transaction.local.state is not LocalState.WRITING:
        return False
    return bool(time.monotonic() - hold.granted_at - hold.last_check_s < WATCHDOG_DELAY_S_MAX)


def _rows(database: Any, sql: str, params: tuple[Any, ...]) -> list[Any]:
    # A Django connection's `rows()` is safe from the watchdog and from the project's row factories.
    if hasattr(database, "rows"):
        return list(database.rows(sql, params))
    return list(database.execute(sql, params))


def record_commit() -> None:
    """Record that the caller has committed something, or cannot tell whether it has."""
    for fence in active():
        fence._may_have_committed = True


# -- Jobs -----------------------------------------------------------------------------------------


def job_environment(fence: Fence) -> dict[str, str]:
    """Return the variables that make all commits of a child process depend on a lock."""
    path = str(database_path(fence.using).resolve())
    return {JOB_LOCK_VARIABLE: json.dumps([fence.using, path, fence.name, fence.token])}


@functools.cache
def _job_fences() -> tuple[Fence, ...]:
    if JOB_LOCK_VARIABLE not in os.environ:
        return ()
    alias, path, name, token = json.loads(os.environ[JOB_LOCK_VARIABLE])
    # A job can also run another project, or this project on a copy of its data.
    if alias not in replicated_aliases() or str(database_path(alias).resolve()) != path:
        return ()
    return (Fence(name, using=alias, token=token),)


# -- Databases of other backends ------------------------------------------------------------------


def _watch_unreplicated(connection: Any, **kwargs: Any) -> None:
    """Make a connection of another backend check the caller's locks before each commit."""
    is_watched = _execute_if_held in connection.execute_wrappers
    if is_watched or hasattr(connection, "replication") or not active():
        return
    # Django's `execute_wrapper()` removes the last wrapper, so leave that position to the project.
    connection.execute_wrappers.insert(0, _execute_if_held)
    connection._commit = functools.partial(_commit_if_held, connection, connection._commit)


def _execute_if_held(
    execute: Callable[..., Any], sql: Any, params: Any, many: Any, context: Any
) -> Any:
    connection = context["connection"]
    if active() and connection.autocommit and classify(str(sql)) in WRITE_KINDS:
        return _commit_if_held(connection, lambda: execute(sql, params, many, context))
    return execute(sql, params, many, context)


def _commit_if_held(connection: Any, commit: Callable[[], Any]) -> Any:
    check(connection)
    record_commit()
    return commit()


connection_created.connect(_watch_unreplicated)
