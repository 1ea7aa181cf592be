"""Raises an error if the caller's own transaction keeps it from ever receiving a task's result.

This happens in two ways:

* The transaction has sent the task, so no worker can see the task before the commit.
* The results are stored in the transaction's database, and the transaction's snapshot does not show
  anything that a worker writes later.

Merely holding the write lock that the worker needs is not an error, because the transaction yields
the lock while it waits.

The check runs in the `on_interval` callback, which a result backend calls only after it has looked
for the result. Eager, ignored and finished tasks are therefore unaffected.
"""

from __future__ import annotations

from functools import wraps
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from celery import exceptions
from django.db import connections, router
from django.db.transaction import TransactionManagementError

from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.broker import broker_alias
from raftdjango.conf import replicated_aliases
from raftdjango.transaction.yielding import yield_before_waiting

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.backends.sqlite3.history import StatementHistory
    from raftdjango.backends.sqlite3.transaction import Transaction

ADVICE = (
    "Wait for the result after the outermost atomic() block has ended. If the transaction comes "
    "from ATOMIC_REQUESTS, decorate the view with "
    "@transaction.non_atomic_requests(using={alias!r})."
)
UNCOMMITTED_MESSAGE = (
    "The result of task {id} cannot arrive, because the task was sent in the open transaction on "
    "the database {alias!r} and is not queued until that transaction commits. " + ADVICE
)
SNAPSHOT_MESSAGE = (
    "The result of task {id} cannot arrive, because the open transaction on the database {alias!r} "
    "does not see results that workers store while it is running. " + ADVICE
)
COMMAND_MESSAGE = (
    "The workers cannot reply to the command {command!r}, because it would not be sent until the "
    "open transaction on the database {alias!r} commits. Send the command outside atomic(). If the "
    "transaction comes from ATOMIC_REQUESTS, decorate the view with "
    "@transaction.non_atomic_requests(using={alias!r})."
)

_uncommitted_ids: WeakKeyDictionary[StatementHistory, set[str]] = WeakKeyDictionary()
"""The IDs of the tasks that each transaction has sent. Every transaction has a new history."""


def record_uncommitted(alias: str, ids: Iterable[str]) -> None:
    """Record that tasks are waiting for the open transaction on a database, if there is one."""
    transaction = _open_transaction(connections[alias])
    if transaction is not None:
        _uncommitted_ids.setdefault(transaction.state.history, set()).update(ids)


def reject_blocked_replies(alias: str, command: str) -> None:
    """Raise an error for a call such as `inspect()`, which would report that no worker runs."""
    if _open_transaction(connections[alias]) is not None:
        raise TransactionManagementError(COMMAND_MESSAGE.format(command=command, alias=alias))


def required_ids(result: Any) -> set[str]:
    """Return the IDs of a result and of the tasks that it depends on in a chain, group or chord."""
    found = {}
    remaining = [result]
    while remaining:
        node = remaining.pop()
        if node is not None and id(node) not in found:
            found[id(node)] = node
            remaining.append(getattr(node, "parent", None))
            remaining.extend(getattr(node, "results", None) or ())
    return {node.id for node in found.values() if getattr(node, "id", None)}


def reject_blocked_waits(wait: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a result backend's method that waits for a task or a group."""

    @wraps(wait)
    def checked_wait(backend: Any, result: Any, *args: Any, **kwargs: Any) -> Any:
        if not args:  # Celery passes all options by keyword.
            _add_check(result, kwargs)
        return wait(backend, result, *args, **kwargs)

    return checked_wait


def reject_blocked_joins(join: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `ResultSet.join()`. In a chain, only a group knows its parent, and its tasks do not."""

    @wraps(join)
    def checked_join(results: Any, timeout: float | None = None, *args: Any, **kwargs: Any) -> Any:
        if args:
            return join(results, timeout, *args, **kwargs)
        kwargs["timeout"] = timeout
        _add_check(results, kwargs)
        return join(results, **kwargs)

    return checked_join


def _add_check(result: Any, options: dict[str, Any]) -> None:
    """Add the check to the `on_interval` option of a wait, if the caller is in a transaction."""
    callback = options.get("on_interval")
    statement_counts = {
        transaction: transaction.state.history.count
        for transaction in _open_transactions().values()
    }

    def check(*args: Any) -> None:
        if callback is not None:
            callback(*args)  # This raises the exception of a failed earlier task in a chain.
        error = _find_error(result, has_timeout=options.get("timeout") is not None)
        if error is not None and not result.ready():
            raise error
        # An asynchronous backend also calls this function after it has received the result.
        if not result.on_ready.ready:
            _yield_to_worker(result.backend, statement_counts)

    if statement_counts:
        options["on_interval"] = check


def _yield_to_worker(backend: Any, statement_counts: dict[Transaction, int]) -> None:
    """Release the write locks. Each count is a transaction's length at the start of the wait."""
    if model := getattr(backend, "TaskModel", None):
        # Otherwise, the arrival of the result would be a conflict with the earlier polls.
        for transaction, count in statement_counts.items():
            transaction.yields.forget_polling(model._meta.db_table, count)
    yield_before_waiting()


def _find_error(result: Any, *, has_timeout: bool) -> Exception | None:
    """Return the error to raise instead of waiting, or None.

    A caller that passes a timeout may handle Celery's `TimeoutError`, so it gets no other error. If
    the task is already queued, such a caller may also try again in a new transaction, and rely on
    the timeout to give the task time to finish.
    """
    ids = required_ids(result)
    transactions = _open_transactions()
    for alias, transaction in transactions.items():
        if uncommitted := ids & _uncommitted_ids.get(transaction.state.history, set()):
            error_class: type[Exception] = (
                exceptions.TimeoutError if has_timeout else TransactionManagementError
            )
            return error_class(UNCOMMITTED_MESSAGE.format(id=min(uncommitted), alias=alias))
    for alias, transaction in transactions.items():
        if not has_timeout and _hides_new_results(result.backend, alias, transaction):
            name = getattr(result, "id", None) or min(ids)
            return TransactionManagementError(SNAPSHOT_MESSAGE.format(id=name, alias=alias))
    return None


def _hides_new_results(backend: Any, alias: str, transaction: Transaction) -> bool:
    model = getattr(backend, "TaskModel", None)  # Backends that are based on `django-db` have this.
    if model is not None:
        # Only a transaction that has written would see the result, so don't rely on that.
        return router.db_for_read(model) == alias
    # The polling of `rpc://` is not replayed, so a writer sees new results once it has yielded.
    return (
        backend.as_uri() == "rpc://"
        and broker_alias(backend.app.conf.broker_read_url) == alias
        and transaction.local.state is LocalState.READING
    )


def _open_transactions() -> dict[str, Transaction]:
    return {
        connection.alias: transaction
        for connection in connections.all(initialized_only=True)
        if (transaction := _open_transaction(connection)) is not None
    }


def _open_transaction(connection: Any) -> Transaction | None:
    """Return a connection's replicated transaction, unless it is only that of a `TestCase`."""
    if connection.connection is None or connection.autocommit:
        return None
    if connection.alias not in replicated_aliases():
        return None
    blocks = connection.atomic_blocks
    if blocks and getattr(blocks[-1], "_from_testcase", False):
        return None
    return replication_of(connection).transaction
