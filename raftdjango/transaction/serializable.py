"""`serializable()`: an outermost `atomic()`, under the name that earlier releases needed for it."""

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
    """Open an outermost `atomic()` block, as a context manager or a decorator.

    Every transaction is serializable, so `transaction.atomic()` gives the same guarantee.
    """
    if callable(using):
        return Serializable(DEFAULT_DB_ALIAS, durable=False)(using)
    return Serializable(using or DEFAULT_DB_ALIAS, durable=durable)


class Serializable(ContextDecorator):
    """The context manager and decorator that `serializable()` returns."""

    def __init__(self, using: str, *, durable: bool) -> None:
        self.using = using
        self.durable = durable
        self._open: list[transaction.Atomic] = []

    def _recreate_cm(self) -> Serializable:
        """Give each call of a decorated function its own object, since calls may overlap."""
        return Serializable(self.using, durable=self.durable)

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:  # type: ignore[override]
        """Wrap a synchronous function so that it runs in the transaction."""
        if (
            iscoroutinefunction(function)
            or inspect.isgeneratorfunction(function)
            or inspect.isasyncgenfunction(function)
        ):
            name = getattr(function, "__qualname__", function)
            raise TypeError(
                f"serializable() cannot decorate {name}: its body would run outside of the block. "
                "Decorate a synchronous function that returns what it read, and call it with "
                "sync_to_async() where that is needed."
            )
        return super().__call__(function)

    def __enter__(self) -> Self:
        connection = connections[self.using]
        if not hasattr(connection, "replication"):
            raise NotSupportedError(
                f"serializable() is for replicated databases, and {self.using!r} is none. Use "
                "transaction.atomic() there."
            )
        _refuse_nested(connection)
        atomic = transaction.Atomic(self.using, savepoint=True, durable=self.durable)
        atomic.__enter__()
        self._open.append(atomic)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._open.pop().__exit__(kind, error, traceback)


def _refuse_nested(connection: BaseDatabaseWrapper) -> None:
    # Like Django's `durable=True`, this ignores the blocks that a `TestCase` has opened.
    if any(not getattr(block, "_from_testcase", False) for block in connection.atomic_blocks):
        raise transaction.TransactionManagementError(
            f"serializable() was entered inside an atomic block of {connection.alias!r}, and is for the "
            "outermost block only. Use transaction.atomic(), which is serializable too."
        )
    if not connection.in_atomic_block and not connection.get_autocommit():
        raise transaction.TransactionManagementError(
            f"serializable() was entered while autocommit is off for {connection.alias!r}: the "
            "transaction would not end with the block."
        )
