"""Provides `yield_lock()`, which lets other transactions write while this transaction waits."""

from __future__ import annotations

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
