"""Provides `transaction_mode()`, which controls when transactions acquire the write lock."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.sqlite3 import modes

if TYPE_CHECKING:
    from contextlib import _GeneratorContextManager


def transaction_mode(
    mode: str, using: str | None = None, *, timeout: float | None = None
) -> _GeneratorContextManager[None]:
    """Set the mode of the transactions that begin inside a block or function.

    Use this as a context manager, or as a decorator on a function that is neither a coroutine nor a
    generator. Setting a mode this way also removes the limit on how long a busy transaction
    may hold the write lock while other transactions are waiting.

    `mode` accepts the same values as `OPTIONS["transaction_mode"]`. If `using` is None, the mode
    applies to all replicated databases. `timeout` is the number of seconds for which the lock
    holder may be idle while other transactions are waiting. Its default depends on the mode.
    """
    name = modes.MODE_BY_SQL_NAME.get(str(mode).upper())
    if name is None:
        raise ValueError(
            f"The transaction mode must be one of {', '.join(modes.MODE_BY_SQL_NAME)}, "
            f"not {mode!r}."
        )
    if using is not None and using not in connections:
        raise ValueError(f"The database alias {using!r} is not defined in DATABASES.")
    if timeout is not None and not timeout >= 0:  # The negated comparison also rejects NaN.
        raise ValueError(f"The timeout must be a non-negative number of seconds, not {timeout!r}.")
    return modes.override(modes.Mode(name, timeout, limit_s=math.inf), using)
