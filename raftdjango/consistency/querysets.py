"""Querysets that have their own consistency level."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeVar

from django.db import models

from raftdjango.backends.node_client.consistency_levels import (
    Level,
    at_least_level,
    bounded_level,
    linearizable_level,
)
from raftdjango.consistency.scopes import Consistency

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator
    from typing import Self

M = TypeVar("M", bound=models.Model)


class ConsistentQuerySet(models.QuerySet[M]):
    """A queryset whose consistency level can be set with a chainable method.

    Set the level with `linearizable()`, `bounded(seconds)`, `at_least(index)` or `local()`. The
    level also applies to the queries made by `prefetch_related()`.

    Once a level is set, the queryset cannot be used as a subquery or be combined into a queryset
    with a different level. Doing so raises `ValueError`, because the inner queryset is not
    evaluated separately and its level would be ignored.
    """

    _level: Level | None = None

    def linearizable(self, *, timeout_s: float | None = None) -> Self:
        """Return a queryset that sees every write acknowledged before it is evaluated."""
        return self._with_level(linearizable_level(timeout_s))

    def bounded(self, seconds: float, *, timeout_s: float | None = None) -> Self:
        """Return a queryset whose results are at most `seconds` out of date when evaluated."""
        return self._with_level(bounded_level(seconds, timeout_s))

    def at_least(self, index: int, *, timeout_s: float | None = None) -> Self:
        """Return a queryset that sees all writes up to and including the log index `index`."""
        return self._with_level(at_least_level(index, timeout_s))

    def local(self) -> Self:
        """Return a queryset that reads the local database without waiting for the cluster."""
        return self._with_level(Level())

    def _with_level(self, level: Level) -> Self:
        chained: Self = self._chain()  # type: ignore[attr-defined]
        chained._level = level
        return chained

    def _clone(self) -> Self:
        clone: Self = super()._clone()  # type: ignore[misc]
        clone._level = self._level
        return clone

    @property
    def _consistency(self) -> Consistency:
        assert self._level is not None
        return Consistency(self._level, self.db)

    # -- subqueries and combined queries --------------------------------------------------------

    def resolve_expression(self, *args: Any, **kwargs: Any) -> Any:
        _check_inner_level(self, None)
        return super().resolve_expression(*args, **kwargs)

    def _combinator_query(
        self,
        combinator: str,
        *other_qs: Any,
        all: bool = False,  # noqa: A002 - matches Django's signature
    ) -> Any:
        for other in other_qs:
            _check_inner_level(other, self._level)
        return super()._combinator_query(combinator, *other_qs, all=all)  # type: ignore[misc]

    def __and__(self, other: Any) -> Any:
        _check_inner_level(other, self._level)
        return super().__and__(other)

    def __or__(self, other: Any) -> Any:
        _check_inner_level(other, self._level)
        return super().__or__(other)

    def __xor__(self, other: Any) -> Any:
        _check_inner_level(other, self._level)
        return super().__xor__(other)

    # -- methods that query the database --------------------------------------------------------

    def _fetch_all(self) -> None:
        if self._level is None or self._result_cache is not None:
            super()._fetch_all()
        else:
            with self._consistency:
                super()._fetch_all()

    def iterator(self, *args: Any, **kwargs: Any) -> Iterator[Any]:
        rows = super().iterator(*args, **kwargs)
        return rows if self._level is None else self._iterate_with_level(rows)

    def _iterate_with_level(self, rows: Iterator[Any]) -> Iterator[Any]:
        # Set the level only while fetching a row, so that it does not affect any queries that the
        # caller makes between rows.
        sentinel = object()
        while True:
            with self._consistency:
                row = next(rows, sentinel)
            if row is sentinel:
                return
            yield row

    async def aiterator(self, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        rows = super().aiterator(*args, **kwargs)
        if self._level is None:
            async for row in rows:
                yield row
            return
        sentinel: Any = object()
        while True:
            with self._consistency:
                row = await anext(rows, sentinel)
            if row is sentinel:
                return
            yield row

    def _call_with_level(self, method_name: str, args: Any, kwargs: Any) -> Any:
        method = getattr(super(), method_name)
        if self._level is None:
            return method(*args, **kwargs)
        with self._consistency:
            return method(*args, **kwargs)

    def aggregate(self, *args: Any, **kwargs: Any) -> Any:
        return self._call_with_level("aggregate", args, kwargs)

    def count(self) -> int:
        return int(self._call_with_level("count", (), {}))

    def exists(self) -> bool:
        return bool(self._call_with_level("exists", (), {}))

    def contains(self, obj: Any) -> bool:
        return bool(self._call_with_level("contains", (obj,), {}))

    def explain(self, *args: Any, **kwargs: Any) -> Any:
        return self._call_with_level("explain", args, kwargs)

    def update(self, **kwargs: Any) -> int:
        """Update the matching rows, using this queryset's consistency level to select them."""
        return int(self._call_with_level("update", (), kwargs))

    def delete(self) -> Any:
        """Delete the matching rows, using this queryset's consistency level to select them."""
        return self._call_with_level("delete", (), {})

    # As in Django's QuerySet, prevent templates from calling these methods, and prevent `delete()`
    # from being copied to managers.
    update.alters_data = True  # type: ignore[attr-defined]
    delete.alters_data = True  # type: ignore[attr-defined]
    delete.queryset_only = True  # type: ignore[attr-defined]


def _check_inner_level(inner_queryset: Any, outer_level: Level | None) -> None:
    level = getattr(inner_queryset, "_level", None)
    if level is not None and level != outer_level:
        raise ValueError(
            f"A queryset with consistency level '{level}' cannot be used inside another query "
            "because its level would be ignored. Set the level on the outer query instead, or use "
            "a context manager from raftdjango.consistency."
        )


class ConsistentManager(models.Manager.from_queryset(ConsistentQuerySet)):  # type: ignore[misc]
    """A manager that uses `ConsistentQuerySet`. Add it as `objects = ConsistentManager()`."""
