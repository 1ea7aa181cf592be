"""`atomic_retry`: runs a function in a transaction, and again after a `TransactionConflict`.

After a conflict nothing was written, so a new run is safe for the database. Other effects of the
function belong in `transaction.on_commit()`.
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

from raftdjango.backends.sqlite3 import modes
from raftdjango.exceptions import TransactionConflict
from raftdjango.transaction.serializable import serializable
from raftdjango.transaction.waiting import wait_applied

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from django.db.backends.base.base import BaseDatabaseWrapper

P = ParamSpec("P")
R = TypeVar("R")

ATTEMPTS = 10
EXCLUSIVE_AFTER = 5
"""After so many conflicts the transaction runs in the mode IMMEDIATE."""
BACKOFF_S_MIN, BACKOFF_S_MAX = 0.01, 1.0
"""The longest random pause doubles after each conflict, between these bounds."""
WINNER_WAIT_S_MAX = 5.0
"""How long a retry waits for this machine to show the write that caused the conflict."""


@overload
def atomic_retry(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def atomic_retry(
    using: str | None = None,
    *,
    attempts: int = ATTEMPTS,
    exclusive_after: int | None = EXCLUSIVE_AFTER,
    durable: bool = True,
    serializable: bool = False,
) -> Retry: ...
def atomic_retry(
    using: Callable[..., Any] | str | None = None,
    *,
    attempts: int = ATTEMPTS,
    exclusive_after: int | None = EXCLUSIVE_AFTER,
    durable: bool = True,
    serializable: bool = False,
) -> Any:
    """Run the decorated function in `atomic()`, and again after each `TransactionConflict`.

    Write `@atomic_retry` or `@atomic_retry(using="other", attempts=3)`. `attempts` counts all runs,
    and the conflict of the last one is raised. After `exclusive_after` conflicts the transaction
    runs in the mode IMMEDIATE, so that others wait for it; 0 means from the start, and None means
    never. With `serializable`, `serializable()` takes the place of `atomic()`.

    The function must not be called inside another `atomic()` of the same database, since only a
    whole transaction can be run again.
    """
    if callable(using):
        return Retry(None, ATTEMPTS, exclusive_after=EXCLUSIVE_AFTER, durable=True)(using)
    return Retry(
        using, attempts, exclusive_after=exclusive_after, durable=durable, serializable=serializable
    )


class Retry:
    """The decorator that `atomic_retry(...)` returns."""

    def __init__(
        self,
        using: str | None,
        attempts: int,
        *,
        exclusive_after: int | None,
        durable: bool,
        serializable: bool = False,
    ) -> None:
        if attempts < 1:
            raise ValueError(f"atomic_retry needs at least one attempt, not {attempts}.")
        self.using = using or DEFAULT_DB_ALIAS
        self.attempts = attempts
        self.exclusive_after = attempts if exclusive_after is None else exclusive_after
        self.durable = durable
        self.serializable = serializable

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        _refuse_deferred(function)

        @functools.wraps(function)
        def run(*args: P.args, **kwargs: P.kwargs) -> R:
            return self._run(function, args, kwargs)

        return run

    def __enter__(self) -> NoReturn:
        """Refuse to be a context manager, since Python cannot run a `with` block twice."""
        raise TypeError(
            "atomic_retry is a decorator: a with block cannot be run again. Move the block into a "
            "function, or use transaction.atomic() and handle TransactionConflict yourself."
        )

    def __exit__(self, *exc: object) -> None:
        """Do nothing. Without this method, `with` would not call `__enter__` and its message."""

    def _run(self, function: Callable[..., R], args: Any, kwargs: Any) -> R:
        connection = connections[self.using]
        _refuse_nested(function, connection)
        committed: list[bool] = []
        for attempt in range(1, self.attempts + 1):
            try:
                with immediate(self.using, when=attempt > self.exclusive_after), self._block():
                    _note_commit(connection, committed)
                    result = function(*args, **kwargs)
                    if inspect.isawaitable(result):
                        _refuse_awaitable(function, result)
            except TransactionConflict as conflict:
                if committed:
                    raise  # An `on_commit` hook has raised it, and the transaction is committed.
                if attempt == self.attempts:
                    conflict.add_note(f"atomic_retry gave up after {attempt} attempts.")
                    raise
                prepare_next(connection, conflict, attempt)
            else:
                return result
        raise AssertionError("unreachable")  # pragma: no cover

    def _block(self) -> AbstractContextManager[object]:
        block = serializable if self.serializable else transaction.atomic
        return block(using=self.using, durable=self.durable)


def immediate(alias: str | None, *, when: bool) -> AbstractContextManager[None]:
    """Have the transactions inside take the write lock at their beginning, if `when` is true."""
    if not when:
        return nullcontext()
    return modes.override(
        (modes.current_override(alias) or modes.Mode())._replace(name=modes.IMMEDIATE), alias
    )


def _note_commit(connection: BaseDatabaseWrapper, committed: list[bool]) -> None:
    """Append to `committed` at the commit, so that a hook's conflict causes no retry."""
    if not getattr(connection.atomic_blocks[0], "_from_testcase", False):
        # This is the first hook. Inside a `TestCase` the end of the block runs no hooks.
        transaction.on_commit(lambda: committed.append(True), using=connection.alias)


def _refuse_deferred(function: Callable[..., Any]) -> None:
    """Refuse generators and coroutine functions, whose bodies would run after the transaction."""
    if iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            f"atomic_retry cannot run the async function {_name(function)}: database transactions "
            f"are synchronous. Decorate a synchronous function and call it with sync_to_async()."
        )
    if inspect.isgeneratorfunction(function):
        raise TypeError(
            f"atomic_retry cannot run the generator {_name(function)}: its body would run after "
            f"the block. Return a list instead."
        )


def _refuse_awaitable(function: Callable[..., Any], result: Any) -> NoReturn:
    if inspect.iscoroutine(result):
        result.close()
    raise TypeError(f"{_name(function)} returned an awaitable, which would run after the block.")


def _refuse_nested(function: Callable[..., Any], connection: BaseDatabaseWrapper) -> None:
    # Like Django's `durable=True`, this ignores the blocks that a `TestCase` has opened.
    blocks = [b for b in connection.atomic_blocks if not getattr(b, "_from_testcase", False)]
    if blocks:
        raise transaction.TransactionManagementError(
            f"{_name(function)} is decorated with atomic_retry, but was called inside an atomic "
            f"block of {connection.alias!r}. Only the outermost block can be run again: decorate "
            f"that one, or, with ATOMIC_REQUESTS, exempt the view by non_atomic_requests."
        )
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise transaction.TransactionManagementError(
            f"{_name(function)} is decorated with atomic_retry, but autocommit is off for "
            f"{connection.alias!r}: the transaction would not end with the function."
        )


def prepare_next(
    connection: BaseDatabaseWrapper | None, conflict: TransactionConflict, attempt: int
) -> None:
    """Pause before a retry, then wait until this machine shows the conflicting write."""
    pause_s_max = min(BACKOFF_S_MAX, BACKOFF_S_MIN * 2 ** (attempt - 1))
    time.sleep(random.uniform(0, pause_s_max))  # noqa: S311 - spreads load, guards nothing
    if connection is None:
        return
    wait_applied(connection, conflict.log_index, WINNER_WAIT_S_MAX)


def _name(function: Callable[..., Any]) -> str:
    return f"{getattr(function, '__module__', '?')}.{getattr(function, '__qualname__', function)}"
