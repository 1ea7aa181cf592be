"""Provides `serializable()`, an `atomic()` block that must be the outermost block.

The function is kept for backward compatibility. In earlier releases, serializable isolation was
available only through `serializable()`.
"""

from __future__ import annotations

import inspect
from contextlib import ContextDecorator
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, overload

from asgiref.sync import iscoroutinefunction
from django.db import DEFAULT_DB_ALIAS, NotSupportedError, connections, transaction

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType
    from typing import Self

    from django.db.backends.base.base import BaseDatabaseWrapper

P = ParamSpec("P")
R = TypeVar("R")


@overload
def serializable(using: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def serializable(using: str | None = None, *, durable: bool = False) -> Serializable: ...
def serializable(using: Callable[..., Any] | str | None = None, *, durable: bool = False) -> Any:
    """Open an outermost `atomic()` block. Use this as a context manager or a decorator.

    All transactions are serializable, so `transaction.atomic()` provides the same guarantee.
    """
    if callable(using):
        return Serializable(DEFAULT_DB_ALIAS, durable=False)(using)
    return Serializable(using or DEFAULT_DB_ALIAS, durable=durable)


class Serializable(ContextDecorator):
    """The context manager and decorator returned by `serializable()`."""

    def __init__(self, using: str, *, durable: bool) -> None:
        self.using = using
        self.durable = durable
        self._open_blocks: list[transaction.Atomic] = []

    def _recreate_cm(self) -> Serializable:
        """Return a new instance for each call of a decorated function, since calls may overlap."""
        return Serializable(self.using, durable=self.durable)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:  # type: ignore[override]
        """Wrap a synchronous function so that it runs in a transaction."""
        if (
            iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            name = getattr(function, "__qualname__", function)
            raise TypeError(
                f"serializable() cannot decorate {name} because its body would run outside the "
                "transaction. Decorate a synchronous function that returns its results instead of "
                "yielding them, and use sync_to_async() to call it from async code."
            )
        return super().__call__(function)

    def __enter__(self) -> Self:
        connection = connections[self.using]
        if not hasattr(connection, "replication"):
            raise NotSupportedError(
                f"serializable() is not supported on {self.using!r} because it is not a replicated "
                "database. Use transaction.atomic() instead."
            )
        _check_outermost(connection)
        atomic = transaction.Atomic(self.using, savepoint=True, durable=self.durable)
        atomic.__enter__()
        self._open_blocks.append(atomic)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._open_blocks.pop().__exit__(kind, error, traceback)


def _check_outermost(connection: BaseDatabaseWrapper) -> None:
    # Ignore blocks opened by a `TestCase`, as Django does for `atomic(durable=True)`.
    if any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks):
        raise transaction.TransactionManagementError(
            "serializable() must be the outermost block, but it was used inside an atomic block "
            f"on database {connection.alias!r}. For a nested block, use transaction.atomic(), "
            "which is also serializable."
        )
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise transaction.TransactionManagementError(
            "serializable() cannot be used while autocommit is off for database "
            f"{connection.alias!r}, because the transaction would not be committed when the block "
            "exits."
        )
