"""`transaction_mode()`: chooses when the transactions inside it take the write lock."""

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
    """Give this mode to the transactions that begin inside, and lift their limit of 30 s.

    Use it as a context manager, or as a decorator of an ordinary function. `mode` is a value of
    `OPTIONS["transaction_mode"]`. Without `using` it applies to all replicated databases. `timeout`
    is for how many seconds the holder may execute nothing while others wait; by default the mode
    decides.
    """
    name = modes.NAMES.get(str(mode).upper())
    if name is None:
        raise ValueError(f"The transaction mode is one of {', '.join(modes.NAMES)}, not {mode!r}.")
    if using is not None and using not in connections:
        raise ValueError(f"{using!r} is no alias in DATABASES.")
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"The timeout is a number of seconds, not {timeout!r}.")
    return modes.override(modes.Mode(name, timeout, limit_s=math.inf), using)
