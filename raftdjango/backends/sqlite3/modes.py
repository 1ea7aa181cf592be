"""Transaction modes, which determine when the write lock is acquired and how long it is held."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.node_client.callers import current_caller
from raftdjango.conf import get_settings

if TYPE_CHECKING:
    from collections.abc import Iterator

IMMEDIATE = "IMMEDIATE"
DEFERRED = "DEFERRED"
MODE_BY_SQL_NAME = {"IMMEDIATE": IMMEDIATE, "EXCLUSIVE": IMMEDIATE, "DEFERRED": DEFERRED}
SAFE_METHODS = frozenset({"GET", "HEAD", "OPTIONS"})
"""The HTTP methods whose requests are not expected to write."""
HOLD_LIMIT_S = 30.0
"""How long a transaction that has only read may hold the write lock while others are waiting."""
YIELD_TIMEOUT_S = 0.2
"""How long a transaction that does not keep the write lock may be idle while others are waiting."""
READER_HOLD_LIMIT_S = 1.0
"""Maximum time that a transaction may block other transactions before its first write.

The limit is short because a reader never blocks writers on stock SQLite.
"""


class Mode(NamedTuple):
    """A transaction's mode and its time limits for holding the write lock."""

    name: str | None = None
    """IMMEDIATE, DEFERRED, or None if the application has not set a mode."""
    idle_s: float | None = None
    """Maximum idle time while other transactions are waiting. If None, the defaults apply."""
    limit_s: float = HOLD_LIMIT_S
    """Maximum time for holding the write lock before the first write, while others are waiting."""
    keeps_lock: bool = False
    """Whether the `KEEP_LOCK` setting applies to the transaction."""

    @property
    def is_firm(self) -> bool:
        """Whether the transaction keeps the lock before its first write, as it does afterward."""
        return self.name == IMMEDIATE or self.keeps_lock

    @property
    def yields_in_long_queries(self) -> bool:
        """Whether a long query before the first write releases the lock if others are waiting."""
        return self.name is None or self.has_reader_limits

    @property
    def has_reader_limits(self) -> bool:
        """Whether shorter time limits apply until the transaction's first write."""
        return self in _DEFAULT_MODES


_DEFAULT_MODES = {Mode(), Mode(DEFERRED)}
"""The modes in which shorter time limits apply until the first write.

Modes created by `transaction_mode()` are never in this set, because they specify `limit_s`.
"""
_overrides: ContextVar[tuple[tuple[str | None, Mode], ...]] = ContextVar("raft_modes", default=())


def default_mode() -> Mode:
    """Return the mode for a transaction whose mode the application has not set."""
    return Mode(keeps_lock=get_settings().keep_lock and keep_lock_applies())


def keep_lock_applies() -> bool:
    """Return whether `KEEP_LOCK` would affect a transaction of the default mode that began now."""
    method = getattr(current_caller.get(), "method", None)
    return method not in SAFE_METHODS


@contextmanager
def override(mode: Mode, alias: str | None) -> Iterator[None]:
    """Use `mode` for transactions that begin in this block, on all databases if `alias` is None."""
    previous = _overrides.get()
    _overrides.set(((alias, mode), *previous))
    try:
        yield
    finally:
        _overrides.set(previous)


def current_override(alias: str | None) -> Mode | None:
    """Return the mode set for this database by the innermost `override()` block, if any."""
    for override_alias, mode in _overrides.get():
        if override_alias in (None, alias):
            return mode
    return None
