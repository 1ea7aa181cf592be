"""Transaction modes, which say when a transaction takes the write lock and how long it keeps it."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import raw_settings

if TYPE_CHECKING:
    from collections.abc import Iterator

IMMEDIATE, DEFERRED = "IMMEDIATE", "DEFERRED"
NAMES = {"IMMEDIATE": IMMEDIATE, "EXCLUSIVE": IMMEDIATE, "DEFERRED": DEFERRED}
LIMIT_S = 30.0
"""How long a holder that keeps executing statements may keep others waiting."""
READER_LIMIT_S = 1.0
"""How long a holder that has only read may keep others waiting. On stock SQLite they would not."""


class Mode(NamedTuple):
    """The mode of one transaction."""

    name: str | None = None
    """IMMEDIATE, DEFERRED, or None where the project has set no mode."""
    idle_s: float | None = None
    """How long the holder may be idle while others wait. None leaves that to the settings."""
    limit_s: float = LIMIT_S
    """How long a busy holder may keep others waiting."""

    @property
    def tells_readers_apart(self) -> bool:
        """Whether a holder that has written keeps the lock for longer than one that has not."""
        return self in _OF_SETTINGS and "LOCK_YIELD_MS" not in raw_settings()


_OF_SETTINGS = {Mode(), Mode(DEFERRED)}
"""`transaction_mode()` gives neither of these, since it lifts the limit."""
_chosen: ContextVar[tuple[tuple[str | None, Mode], ...]] = ContextVar("raft_modes", default=())


@contextmanager
def choose(mode: Mode, alias: str | None) -> Iterator[None]:
    """Give the mode to the transactions that begin inside, of one database or (None) of all."""
    before = _chosen.get()
    _chosen.set(((alias, mode), *before))
    try:
        yield
    finally:
        _chosen.set(before)


def chosen(alias: str | None) -> Mode | None:
    """Return the mode that the innermost `choose` has given to this database, if any."""
    for each, mode in _chosen.get():
        if each in (None, alias):
            return mode
    return None
