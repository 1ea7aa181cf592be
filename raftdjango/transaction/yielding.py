"""Provides `yield_lock()`, which lets other transactions write while this transaction waits.

raftdjango's own waits yield too, because the process that they wait for may need the write lock.
They call `yield_before_waiting()` only once they know that they must sleep.

After a wait for a lock, `resume_after_waiting()` moves the transaction to the latest data. Other
waits don't call it. A task, for example, often changes rows that its caller has read, and a replay
would then fail a transaction that might never have written.
"""

from __future__ import annotations

from typing import Any

from django.db import connections


def yield_lock(using: str | None = None) -> None:
    """Release the write lock now, before the transaction waits for something slow.

    The next statement that needs the lock acquires it again and replays the transaction. Rows that
    the transaction has updated, deleted or read with `select_for_update()` stay locked meanwhile.
    If any other data that it has read changes, that statement raises `TransactionConflict`.

    If `using` is None, release the locks of all replicated databases. Do nothing outside a
    transaction, or on another database backend.
    """
    if using is not None and using not in connections:
        raise ValueError(f"The database alias {using!r} is not defined in DATABASES.")
    # Locks are acquired in the order of DATABASES, so release them in reverse.
    for connection in reversed(connections.all(initialized_only=True)):
        replication = getattr(connection, "replication", None)
        if replication and connection.connection and using in (None, connection.alias):
            with connection.wrap_database_errors:
                replication.transaction.yields.on_request()
                replication.transaction.offer_snapshot()


def yield_before_waiting() -> list[Any]:
    """Release this thread's write locks, and return the connections that have released one."""
    yielded: list[Any] = []
    for connection in reversed(connections.all(initialized_only=True)):
        replication = getattr(connection, "replication", None)
        if replication and replication.has_write_lock:
            with connection.wrap_database_errors:
                if replication.transaction.yields.before_waiting():
                    yielded.insert(0, connection)
    return yielded


def resume_after_waiting(yielded: list[Any]) -> None:
    """Acquire the write locks again that `yield_before_waiting()` has released on this thread.

    This may raise `TransactionConflict` or `ClusterUnavailable`.
    """
    for connection in yielded:
        with connection.wrap_database_errors:
            connection.replication.transaction.yields.after_waiting_for_lock()
