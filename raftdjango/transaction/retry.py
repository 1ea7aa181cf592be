"""Provides `atomic_retry`, which runs a function in a transaction and retries on conflict.

A transaction that raises `TransactionConflict` has written nothing, so a retry is safe as far as
the database is concerned. Any other side effects should be deferred with `transaction.on_commit()`.
"""

from __future__ import annotations

import functools
import inspect
import random
import time
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, NoReturn, ParamSpec, TypeVar, overload

from asgiref.sync import iscoroutinefunction
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from raftdjango.backends.sqlite3 import fences, modes
from raftdjango.exceptions import TransactionConflict
from raftdjango.transaction.waiting import wait_applied

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from django.db.backends.base.base import BaseDatabaseWrapper

P = ParamSpec("P")
R = TypeVar("R")

DEFAULT_ATTEMPTS = 10
DEFAULT_EXCLUSIVE_AFTER = 5
"""Default number of conflicts after which the transaction switches to IMMEDIATE mode."""
BACKOFF_S_MIN = 0.01
"""Upper bound of the random delay before the first retry. The bound doubles with each retry."""
BACKOFF_S_MAX = 1.0
"""Maximum random delay before a retry."""
CATCH_UP_TIMEOUT_S = 5.0
"""Maximum time that a retry waits for the conflicting write to be applied on this machine."""


@overload
def atomic_retry(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def atomic_retry(
    using: str | None = None,
    *,
    attempts: int = DEFAULT_ATTEMPTS,
    exclusive_after: int | None = DEFAULT_EXCLUSIVE_AFTER,
    durable: bool = True,
) -> Retry: ...
def atomic_retry(
    using: Callable[..., Any] | str | None = None,
    *,
    attempts: int = DEFAULT_ATTEMPTS,
    exclusive_after: int | None = DEFAULT_EXCLUSIVE_AFTER,
    durable: bool = True,
) -> Any:
    """Run the decorated function in `atomic()`, and retry after a `TransactionConflict`.

    Arguments are optional: write `@atomic_retry` or `@atomic_retry(using="other", attempts=3)`.

    `attempts` is the maximum number of attempts, including the first. If the last attempt also
    conflicts, the exception is re-raised. After `exclusive_after` conflicts, the transaction runs
    in IMMEDIATE mode so that other transactions must wait for it. Pass 0 to use that mode from the
    first attempt, or None to never switch to it. A transaction with slow statements switches after
    its first conflict. `durable` has the same meaning as in `atomic()`.

    The function must not be called inside another `atomic()` block on the same database, because
    only a complete transaction can be retried.
    """
    if callable(using):
        return Retry(None, DEFAULT_ATTEMPTS, exclusive_after=DEFAULT_EXCLUSIVE_AFTER, durable=True)(
            using
        )
    return Retry(using, attempts, exclusive_after=exclusive_after, durable=durable)


class Retry:
    """The decorator returned by `atomic_retry(...)`."""

    def __init__(
        self,
        using: str | None,
        attempts: int,
        *,
        exclusive_after: int | None,
        durable: bool,
    ) -> None:
        if attempts < 1:
            raise ValueError(f"atomic_retry requires at least one attempt, but got {attempts}.")
        self.using = using or DEFAULT_DB_ALIAS
        self.attempts = attempts
        self.exclusive_after = exclusive_after
        self.durable = durable

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        _reject_async_or_generator(function)

        @functools.wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> R:
            return self._run(function, args, kwargs)

        return run

    def __enter__(self) -> NoReturn:
        """Raise `TypeError`, because the body of a `with` statement cannot be retried."""
        raise TypeError(
            "atomic_retry cannot be used as a context manager because a 'with' block cannot be "
            "retried. Move the block into a decorated function, or use transaction.atomic() "
            "and handle TransactionConflict yourself."
        )

    def __exit__(self, *exc: object) -> None:
        """Do nothing. This method exists only so that a `with` statement calls `__enter__()`."""

    def _run(self, function: Callable[..., R], args: Any, kwargs: Any) -> R:
        connection = connections[self.using]
        _check_outermost(function, connection)
        committed: list[bool] = []
        policy = RetryPolicy(self.attempts, self.exclusive_after)
        committed_blocks = fences.committed_blocks.get()
        while True:
            try:
                with (
                    policy.transaction_mode(self.using),
                    transaction.atomic(using=self.using, durable=self.durable),
                ):
                    _track_commit(connection, committed)
                    result = function(*args, **kwargs)
                    if inspect.isawaitable(result):
                        _reject_awaitable(function, result)
            except TransactionConflict as conflict:
                if committed:
                    # The conflict came from an `on_commit()` hook. The transaction itself has
                    # committed and must not be repeated.
                    raise
                if fences.committed_blocks.get() != committed_blocks:
                    conflict.add_note(
                        "atomic_retry did not retry, because the function has committed to another "
                        "database in the block of a named lock."
                    )
                    raise
                if not policy.allows_retry(conflict):
                    conflict.add_note(f"atomic_retry gave up after {policy.attempt} attempts.")
                    raise
                policy.prepare_retry(connection, conflict)
            else:
                return result


class RetryPolicy:
    """Decides whether a call is retried after a conflict, and in which transaction mode.

    The first retries keep their mode, because most conflicts are chance collisions. A transaction
    with slow statements would instead yield and conflict again, and each of its replays would block
    all other writers. Its next attempt therefore runs in IMMEDIATE mode.
    """

    def __init__(self, attempts: int, exclusive_after: int | None) -> None:
        self._attempts = attempts
        self._exclusive_after = exclusive_after
        self._was_slow = False
        self.attempt = 1
        """The number of the current attempt."""

    def transaction_mode(self, alias: str | None) -> AbstractContextManager[None]:
        """Return a context manager that sets the mode of the current attempt's transactions."""
        if self._exclusive_after is None:
            return nullcontext()
        if self.attempt <= self._exclusive_after and not self._was_slow:
            return nullcontext()
        current_mode = modes.current_override(alias) or modes.Mode()
        return modes.override(current_mode._replace(name=modes.IMMEDIATE), alias)

    def allows_retry(self, conflict: TransactionConflict) -> bool:
        """Return whether another attempt is allowed and has a chance of success."""
        is_hopeless = self._was_slow and conflict._exceeded_hold_limit
        return self.attempt < self._attempts and not is_hopeless

    def prepare_retry(
        self, connection: BaseDatabaseWrapper | None, conflict: TransactionConflict
    ) -> None:
        """Wait until the next attempt may begin. See `wait_before_retry`."""
        wait_before_retry(connection, conflict, self.attempt)
        self._was_slow |= conflict._was_slow
        self.attempt += 1


def _track_commit(connection: BaseDatabaseWrapper, committed: list[bool]) -> None:
    """Register a hook that appends to `committed` when the transaction commits.

    The hook is registered first, so it runs before any other hook can raise a conflict.
    """
    # Inside a `TestCase`, hooks do not run when the block exits.
    if not getattr(connection.atomic_blocks[0], "_from_testcase", False):
        transaction.on_commit(lambda: committed.append(True), using=connection.alias)


def _reject_async_or_generator(function: Callable[..., Any]) -> None:
    """Reject async functions and generators, whose bodies would run after the transaction ends."""
    if iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"atomic_retry cannot decorate the async function {_qualified_name(function)} because "
            "database transactions are synchronous. Decorate a synchronous function and call it "
            "with sync_to_async()."
        )
    if inspect.isgeneratorfunction(function):
        raise TypeError(
            f"atomic_retry cannot decorate the generator function {_qualified_name(function)} "
            "because its body would run outside the transaction. Return a list instead."
        )


def _reject_awaitable(function: Callable[..., Any], result: Any) -> NoReturn:
    if inspect.iscoroutine(result):
        result.close()
    raise TypeError(
        f"{_qualified_name(function)} is decorated with atomic_retry but returned an awaitable, "
        "which would run outside the transaction."
    )


def _check_outermost(function: Callable[..., Any], connection: BaseDatabaseWrapper) -> None:
    # Ignore blocks opened by a `TestCase`, as Django does for `atomic(durable=True)`.
    if any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks):
        raise transaction.TransactionManagementError(
            f"{_qualified_name(function)} is decorated with atomic_retry but was called inside an "
            f"atomic block on database {connection.alias!r}. Only the outermost block can be "
            "retried, so use atomic_retry for that block instead. If ATOMIC_REQUESTS is enabled, "
            "decorate the view with non_atomic_requests."
        )
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise transaction.TransactionManagementError(
            f"{_qualified_name(function)} is decorated with atomic_retry, but autocommit is off "
            f"for database {connection.alias!r}, so the transaction would not be committed when "
            "the function returns."
        )


def wait_before_retry(
    connection: BaseDatabaseWrapper | None, conflict: TransactionConflict, attempt: int
) -> None:
    """Back off for a random time, then wait for the conflicting write to be applied locally.

    If `connection` is None, only back off.
    """
    delay_s_max = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2 ** (attempt - 1))
    time.sleep(random.uniform(0, delay_s_max))  # noqa: S311 - jitter is not security-sensitive
    if connection is None:
        return
    wait_applied(connection, conflict.log_index, CATCH_UP_TIMEOUT_S)


def _qualified_name(function: Callable[..., Any]) -> str:
    return f"{getattr(function, '__module__', '?')}.{getattr(function, '__qualname__', function)}"
