"""Tracks the request, task or process that the running code's commits belong to.

All commits of one *origin* are one change for `history` and `undo`. Code that a request or a task
calls, including an eager task or a management command, is part of it. Any other code, including a
thread that does not inherit its starter's context, belongs to the process.
"""

from __future__ import annotations

import itertools
import time
from contextlib import contextmanager
from contextvars import ContextVar, Token
from typing import TYPE_CHECKING, Any

from django.utils.functional import LazyObject

from raftdjango.backends.node_client import callers
from raftdjango.formats.entries.origins import Assigned, Origin, OriginKind
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from django.http import HttpRequest

_numbers = itertools.count()


class Source:
    """An origin in this process. Its code runs in `with` blocks, one at a time."""

    def __init__(
        self,
        kind: OriginKind,
        name: str,
        *,
        user: str = "",
        undoes: tuple[bytes, ...] = (),
        user_holder: Mapping[str, Any] | None = None,
    ) -> None:
        """`user_holder` may get a "user" item at any time, as a consumer's `scope` does."""
        self.number = next(_numbers) % 2**32
        """Distinguishes the proposal ids of this process's origins."""
        self._kind = kind
        self.name = name
        self.is_named = False
        """Whether this is the process, and it currently has the name of a command."""
        self._user = user
        self._undoes = undoes
        self._user_holder = user_holder
        self._first_commit_at: float | None = None
        self._token: Token[Source | None]

    def __enter__(self) -> None:
        self._token = _current.set(self)

    def __exit__(self, *exc_info: object) -> None:
        _current.reset(self._token)

    def describe(self, assigned: Assigned) -> Origin:
        """Return what to record in a commit that is proposed now."""
        now = time.monotonic()
        if self._first_commit_at is None:
            self._first_commit_at = now
        if self._user_holder is not None:
            # A view may log its user out, or delete the user, before its last commit.
            self._user = _key_if_loaded(self._user_holder.get("user")) or self._user
        age_ms = int((now - self._first_commit_at) * 1000)
        return Origin(self._kind, self.name, self._user, age_ms, self._undoes, assigned)


class RequestSource(Source):
    """An HTTP request."""

    def __init__(self, request: HttpRequest) -> None:
        super().__init__(OriginKind.REQUEST, "", user_holder=vars(request))
        self._request = request

    def describe(self, assigned: Assigned) -> Origin:
        # A middleware can commit before the URL has been resolved.
        route = callers.route_of(self._request)
        self.name = f"{callers.method_of(self._request)} {route.removeprefix('/') or route}".strip()
        if async_user := getattr(self._request, "_acached_user", None):  # Set by `auser()`.
            self._user = _key_if_loaded(async_user) or self._user
        return super().describe(assigned)


def _key_if_loaded(user: Any) -> str:
    """Return a user's primary key. Loading a lazy user would run queries in the commit."""
    while issubclass(type(user), LazyObject):
        user = user._wrapped
    # An API may authenticate another object, whose key is a secret or equals some user's key.
    key = getattr(user, "pk", None) if hasattr(type(user), "USERNAME_FIELD") else None
    return "" if key is None else str(key)


_current: ContextVar[Source | None] = ContextVar("raftdjango_origin", default=None)
_process = PerProcess(lambda: Source(OriginKind.PROCESS, callers.program()))


def current() -> Source:
    """Return the origin of the running code."""
    return _current.get() or _process.get()


def originating(
    kind: OriginKind, name: str, user: str = "", undoes: Iterable[bytes] = ()
) -> Source:
    """Return a context manager in which all commits form one new change."""
    return Source(kind, name, user=user, undoes=tuple(undoes))


@contextmanager
def naming_process(command: str) -> Iterator[None]:
    """Name the process after a management command, unless that is part of something else."""
    process = _process.get()
    if _current.get() or process.is_named:
        yield
        return
    process.name, process.is_named = command, True
    try:
        yield
    finally:
        process.name, process.is_named = callers.program(), False
