"""Patches that keep `get_or_create()` and `update_or_create()` from creating duplicates.

Django relies on a unique constraint to notice that another writer has created the row after the
lookup. Many models have none, and the gap is much longer here than on stock SQLite, because the
lookup may read stale data. `backends/sqlite3/lookups.py` explains how the gap is closed.

Django's own methods still run. `update_or_create()`, the async methods and the related managers all
call `QuerySet.get_or_create()`. Only the many-to-many managers need a patch of their own, because
their lookup does not find a new row until they have also added it to the relation.
"""

from __future__ import annotations

import functools
from contextlib import ExitStack, closing, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.exceptions import ObjectDoesNotExist
from django.db import connections, router, transaction

from raftdjango.backends.sqlite3.lookups import Lookup, wrapping_queries
from raftdjango.exceptions import TransactionConflict

if TYPE_CHECKING:
    from collections.abc import Callable

    Result = tuple[Any, bool]

_NOT_CONDITIONS = frozenset({"defaults", "through_defaults"})

_on_miss: ContextVar[Callable[[Any], None] | None] = ContextVar("raftdjango_on_miss", default=None)
"""A many-to-many manager's callback, which receives the connection of a lookup that has missed."""


def prevent_duplicates(get_or_create: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap `QuerySet.get_or_create()` to confirm a miss while holding the write lock."""

    @functools.wraps(get_or_create)
    def wrapper(queryset: Any, /, *args: Any, **kwargs: Any) -> Result:
        queryset._for_write = True  # As in Django, this makes `db` the database for writes.
        connection = connections[queryset.db]
        if not hasattr(connection, "replication"):
            return get_or_create(queryset, *args, **kwargs)
        guarded = _GuardedQuerySet(queryset, connection)
        try:
            return get_or_create(guarded, *args, **kwargs)
        except _Found as found:
            return found.instance, False
        except TransactionConflict as conflict:
            return guarded.creation.resolve(conflict, guarded.find)

    return wrapper


def add_in_same_transaction(create_manager_class: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `create_forward_many_to_many_manager()`, which serves both ends of a relation."""

    @functools.wraps(create_manager_class)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        manager_class = create_manager_class(*args, **kwargs)
        manager_class.get_or_create = _atomic_after_miss(manager_class.get_or_create)
        manager_class.update_or_create = _atomic(manager_class.update_or_create)
        return manager_class

    return wrapper


def _atomic_after_miss(get_or_create: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap a many-to-many method in a transaction that only begins if the lookup finds nothing."""

    @functools.wraps(get_or_create)
    def wrapper(manager: Any, /, **kwargs: Any) -> Result:
        connection = _autocommit_connection(manager)
        if connection is None:
            return get_or_create(manager, **kwargs)
        creation = _Creation(connection)
        blocks = ExitStack()

        def begin(searched: Any) -> None:
            if searched is connection and _is_idle(connection):
                _on_miss.set(None)
                blocks.enter_context(transaction.atomic(connection.alias))
                creation.track()

        token = _on_miss.set(begin)
        try:
            with blocks:
                return get_or_create(manager, **kwargs)
        except TransactionConflict as conflict:
            conditions = {name: kwargs[name] for name in kwargs.keys() - _NOT_CONDITIONS}
            find = functools.partial(manager.db_manager(connection.alias).get, **conditions)
            return creation.resolve(conflict, functools.partial(_uncached, find))
        finally:
            _on_miss.reset(token)

    return wrapper


def _atomic(update_or_create: Callable[..., Result]) -> Callable[..., Result]:
    """Wrap a many-to-many method that would begin a transaction in any case."""

    @functools.wraps(update_or_create)
    def wrapper(manager: Any, /, **kwargs: Any) -> Result:
        connection = _autocommit_connection(manager)
        if connection is None:
            return update_or_create(manager, **kwargs)
        with transaction.atomic(connection.alias):
            return update_or_create(manager, **kwargs)

    return wrapper


def _autocommit_connection(manager: Any) -> Any:
    """Return the connection that a many-to-many manager writes to, if it needs a transaction."""
    instance = manager.instance
    connection = connections[router.db_for_write(instance.__class__, instance=instance)]
    return connection if hasattr(connection, "replication") and _is_idle(connection) else None


def _is_idle(connection: Any) -> bool:
    """Return whether the connection is outside any transaction."""
    return not connection.in_atomic_block and connection.get_autocommit()


def _uncached(find: Callable[[], Any]) -> Any:
    """Execute a lookup in the database itself.

    django-cachalot invalidates a table only after the commit, so its cache can still have the miss
    when the next transaction gets the write lock.
    """
    if not apps.is_installed("cachalot"):
        return find()
    from cachalot.api import cachalot_disabled

    # `closing()` hides exceptions from `cachalot_disabled()`, which would leave the cache disabled.
    with closing(ExitStack()) as stack:
        stack.enter_context(cachalot_disabled())
        return find()


class _Found(Exception):
    """Leaves Django's `atomic()` block, because the row exists after all."""

    def __init__(self, instance: Any) -> None:
        self.instance = instance


class _Creation:
    """The transaction that a call of `get_or_create()` begins after a miss, if none is open."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection
        self._is_uncommitted = False

    def track(self) -> None:
        """Record that the transaction has begun."""
        self._is_uncommitted = True
        # A conflict in a later `on_commit()` callback belongs to another transaction.
        self.connection.on_commit(self._on_commit)

    def _on_commit(self) -> None:
        self._is_uncommitted = False

    def resolve(self, conflict: TransactionConflict, find: Callable[[], Any]) -> Result:
        """Return the row that another transaction has created first, or raise the conflict.

        The other transaction can win if `save()` is slow enough to yield the write lock, or if the
        lock is lost. Django handles a violated unique constraint in the same way.
        """
        if self._is_uncommitted and conflict.stale_read:
            with suppress(ObjectDoesNotExist):
                return find(), False
        raise conflict


class _GuardedQuerySet:
    """Stands in for `self` in Django's `get_or_create()`, which calls `get()` and `create()`."""

    def __init__(self, queryset: Any, connection: Any) -> None:
        self.creation = _Creation(connection)
        self._queryset = queryset
        self._connection = connection
        self._lookup = Lookup(connection, queryset.model._meta.db_table)
        self._conditions: dict[str, Any] | None = None
        self._begins_transaction = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._queryset, name)

    def find(self) -> Any:
        """Repeat the lookup."""
        return _uncached(functools.partial(self._queryset.get, **self._conditions or {}))

    def get(self, /, **conditions: Any) -> Any:
        """Execute the lookup for Django, which repeats it after an `IntegrityError`."""
        if self._conditions is not None:
            return self.find()
        self._conditions = conditions
        try:
            with wrapping_queries(self._connection, self._lookup.watch):
                return self._queryset.get(**conditions)
        except self._queryset.model.DoesNotExist:
            if on_miss := _on_miss.get():
                on_miss(self._connection)
            self._begins_transaction = _is_idle(self._connection)
            raise

    def create(self, /, **values: Any) -> Any:
        """Create the row unless it exists by now. Django calls this inside `atomic()`."""
        if self._begins_transaction:
            self.creation.track()
        if not self._lookup.confirm_miss():
            with suppress(self._queryset.model.DoesNotExist):
                raise _Found(self.find())
        return self._queryset.create(**values)
