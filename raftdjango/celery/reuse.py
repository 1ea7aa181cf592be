"""Keeps SQLite connections open between tasks, as `backends/sqlite3/reuse.py` does for requests.

Celery closes Django's connections before and after each task. Without reuse, a task would have to
open every replicated database and parse its schema before it could start.
"""

from __future__ import annotations

from contextlib import ExitStack
from functools import wraps
from typing import TYPE_CHECKING, Any

from django.db import connections

from raftdjango.conf import followed_alias, replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Callable


def allow_reuse(close_database: Callable[..., None]) -> Callable[..., None]:
    """Wrap `DjangoWorkerFixup.close_database()` so that a later task can reuse the connections."""

    @wraps(close_database)
    def close(*args: Any, **kwargs: Any) -> None:
        aliases = replicated_aliases()
        with ExitStack() as stack:
            for connection in connections.all(initialized_only=True):
                if followed_alias(connection.alias) in aliases:
                    stack.enter_context(connection.between_requests())  # type: ignore[attr-defined]
            close_database(*args, **kwargs)

    return close
