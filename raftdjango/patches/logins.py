"""Patches that release the write lock while `authenticate()` hashes a password.

A hash takes hundreds of milliseconds. Under `ATOMIC_REQUESTS`, a few login attempts per second
would therefore block all writers. Only hashes inside an authentication backend release the lock:
other code may set a password after a side effect that it cannot undo.

Modules import `authenticate()` and the hashing functions by name, often before any patch is
applied. The patches therefore wrap functions that those functions call.

Django hides the variables named `credentials` from error reports. Don't keep a password in any
other variable.
"""

from __future__ import annotations

import functools
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from django.contrib.auth import get_user_model
from django.core.exceptions import ObjectDoesNotExist
from django.db import connections

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.http import HttpRequest

    from raftdjango.backends.sqlite3.voluntary_yields import VoluntaryYields

_yielded: ContextVar[set[VoluntaryYields] | None] = ContextVar("raftdjango_login", default=None)
"""The transactions that have yielded for the running backend, or None if no backend is running."""


def wrap_backends(get_backends: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `_get_compatible_backends()`, so that hashes inside a backend can be recognized."""

    @functools.wraps(get_backends)
    def wrapper(request: HttpRequest | None, /, **credentials: Any) -> Iterator[tuple[Any, str]]:
        for backend, path in get_backends(request, **credentials):
            yield (_YieldingBackend(backend) if _transactions() else backend), path

    return wrapper


def yield_before_hashing(get_hasher: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `get_hasher()`, which precedes every hash, including that for an unknown user."""

    @functools.wraps(get_hasher)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        yielded = _yielded.get()
        if yielded is not None:
            for transaction in _transactions():
                if transaction.before_hashing():
                    yielded.add(transaction)
        return get_hasher(*args, **kwargs)

    return wrapper


def _transactions() -> list[VoluntaryYields]:
    """Return this thread's transactions that may yield for a password."""
    candidates = [
        connection.replication.transaction.yields
        for connection in connections.all(initialized_only=True)
        if hasattr(connection, "replication") and connection.connection is not None
    ]
    return [transaction for transaction in candidates if transaction.may_yield_for_password()]


class _YieldingBackend:
    """Wraps an authentication backend for one call of `authenticate()`."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend

    def __getattr__(self, name: str) -> Any:
        return getattr(self._backend, name)

    def authenticate(self, request: HttpRequest | None, /, **credentials: Any) -> Any:
        """Call the backend without holding the write lock during its hashes."""
        statement_counts = {
            transaction: transaction.state.history.count for transaction in _transactions()
        }
        yielded: set[VoluntaryYields] = set()
        user = None
        should_reload = False
        token = _yielded.set(yielded)
        try:
            user = self._backend.authenticate(request, **credentials)
            should_reload = bool(yielded) and self._is_repeatable(user)
        finally:
            _yielded.reset(token)
            for transaction, count in statement_counts.items():
                if transaction in yielded:
                    if should_reload:
                        transaction.forget_queries_after(count)
                    # Raise any conflict now, before the view acts on behalf of the user.
                    transaction.after_hashing(replay_now=user is not None)
        return self._reload(user, request, credentials) if should_reload else user

    def _is_repeatable(self, user: Any) -> bool:
        """Return whether Django's own code authenticated `user`, so that all it did is known."""
        # These modules define or import models, so they cannot be imported at startup.
        from django.contrib.auth.backends import ModelBackend
        from django.contrib.auth.base_user import AbstractBaseUser

        return (
            user is not None
            and type(self._backend).authenticate is ModelBackend.authenticate
            and type(user).check_password is AbstractBaseUser.check_password
        )

    def _reload(self, user: Any, request: HttpRequest | None, credentials: dict[str, Any]) -> Any:
        """Return the result that `ModelBackend` would return now, usually without another hash.

        Each login updates `last_login`. If the original query were replayed instead, two logins to
        the same account would conflict, for example after a double click.
        """
        username = credentials.get("username")
        if username is None:
            username = credentials[user.USERNAME_FIELD]
        try:
            current = get_user_model()._default_manager.get_by_natural_key(username)
        except ObjectDoesNotExist:
            return None
        if current.password != user.password:
            return self._backend.authenticate(request, **credentials)
        return current if self._backend.user_can_authenticate(current) else None
