"""Patches that release the write lock while `authenticate()` hashes a password.

A hash takes hundreds of milliseconds. Under `ATOMIC_REQUESTS`, a few login attempts per second
would therefore block all writers. Only hashes inside an authentication backend release the lock:
other code may set a password after a side effect that it cannot undo.

Simultaneous logins, as after a double click, must not conflict because of that yield:

* Each login changes `last_login` or a count of failures. If only Django's `ModelBackend` has run
  queries, the user is simply read again after the hash. Other code cannot be repeated, so logins to
  one account then take turns, by locking an imaginary row before the backends read anything.
* Each login replaces the visitor's session. The query that loaded the session is left out of the
  replay, as if a middleware had run it before the transaction began.

Modules import `authenticate()` and the hashing functions by name, often before any patch is
applied. The patches therefore wrap functions that those functions call.

Django hides the variables named `credentials` from error reports. Don't keep a password in any
other variable.
"""

from __future__ import annotations

import functools
import hashlib
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from django.contrib.auth import get_user_model
from django.core.exceptions import ObjectDoesNotExist
from django.db import connections, router

from raftdjango.formats.entries import LockedRow

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.http import HttpRequest

    from raftdjango.backends.sqlite3.voluntary_yields import VoluntaryYields

ACCOUNT_TABLE = "raftdjango_login"
"""The table name for the row locks on accounts. No such table exists."""

_yielded: ContextVar[set[VoluntaryYields] | None] = ContextVar("raftdjango_login", default=None)
"""The transactions that have yielded for the running backend, or None if no backend is running."""


def wrap_backends(get_backends: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap `_get_compatible_backends()`, so that hashes inside a backend can be recognized."""

    @functools.wraps(get_backends)
    def wrapper(request: HttpRequest | None, /, **credentials: Any) -> Iterator[tuple[Any, str]]:
        backends = list(get_backends(request, **credentials))
        if not _transactions():
            return iter(backends)
        if "password" in credentials:
            _forget_session_query(request)
            _wait_for_account([backend for backend, _ in backends], credentials)
        return ((_YieldingBackend(backend), path) for backend, path in backends)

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
    return list(filter(None, map(_transaction_of, connections.all(initialized_only=True))))


def _transaction_of(connection: Any) -> VoluntaryYields | None:
    if not hasattr(connection, "replication") or connection.connection is None:
        return None
    transaction: VoluntaryYields = connection.replication.transaction.yields
    return transaction if transaction.may_yield_for_password() else None


def _forget_session_query(request: HttpRequest | None) -> None:
    session: Any = getattr(request, "session", None)
    if not hasattr(session, "model"):
        return  # The session is not stored in a database.
    # Match the session engine's lookup only. The project's own queries must still be replayed.
    table = session.model._meta.db_table
    lookup = f'WHERE ("{table}"."expire_date" > %s AND "{table}"."session_key" = %s)'
    for transaction in _transactions():
        transaction.forget_queries(
            lambda step: lookup in step.sql and session.session_key in (step.params or ())
        )


def _wait_for_account(backends: list[Any], credentials: dict[str, Any]) -> None:
    """Wait for other logins to the same account, unless they cannot cause a conflict."""
    connection: Any = connections[router.db_for_write(get_user_model())]
    transaction = _transaction_of(connection)
    if transaction is None:
        return
    if transaction.state.history.count or not all(map(_is_model_backend, backends)):
        fields = {"username", "email", get_user_model().USERNAME_FIELD} & credentials.keys()
        names = sorted({str(credentials[field]).casefold() for field in fields})
        key = hashlib.sha256(ascii(names).encode()).digest()
        with connection.wrap_database_errors:
            transaction.wait_for_account(LockedRow(ACCOUNT_TABLE, (key,)))


def _is_model_backend(backend: Any) -> bool:
    # This module imports models, so it cannot be imported at startup.
    from django.contrib.auth.backends import ModelBackend

    return getattr(backend.authenticate, "__func__", None) is ModelBackend.authenticate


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
                        transaction.forget_queries(lambda step: True, start=count)
                    # Raise any conflict now, before the view acts on behalf of the user.
                    transaction.after_hashing(replay_now=user is not None)
        return self._reload(user, request, credentials) if should_reload else user

    def _is_repeatable(self, user: Any) -> bool:
        """Return whether Django's own code authenticated `user`, so that all it did is known."""
        # This module defines a model, so it cannot be imported at startup.
        from django.contrib.auth.base_user import AbstractBaseUser

        return (
            user is not None
            and _is_model_backend(self._backend)
            and type(user).check_password is AbstractBaseUser.check_password
        )

    def _reload(self, user: Any, request: HttpRequest | None, credentials: dict[str, Any]) -> Any:
        """Return the result that `ModelBackend` would return now, usually without another hash."""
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
