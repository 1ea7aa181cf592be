"""Exposes the Django side of a connection: its settings, autocommit state and `atomic()` blocks."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import own_writes
from raftdjango.backends.sqlite3 import modes
from raftdjango.conf import get_settings

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.backends.sqlite3.safe_requests import SafeRequest


class DjangoState:
    """The backend's view of a Django `DatabaseWrapper`. This object survives reconnections."""

    def __init__(self, wrapper: BaseDatabaseWrapper) -> None:
        # A weak reference avoids a cycle, so the wrapper is freed as soon as its thread exits.
        self._wrapper = weakref.ref(wrapper)
        self.is_beginning = False
        """Whether Django is executing the BEGIN statement of an `atomic()` block."""
        self.writes_as_statements = False
        """Whether writes are replicated as SQL rather than as the rows that they change."""
        self.next_safe_request: SafeRequest | None = None
        """The GET, HEAD or OPTIONS request that the next transaction wraps (`ATOMIC_REQUESTS`)."""
        self._safe_request: SafeRequest | None = None

    @property
    def wrapper(self) -> BaseDatabaseWrapper:
        """The `DatabaseWrapper`, which Django code refers to as `connection`."""
        wrapper = self._wrapper()
        if wrapper is None:
            raise ReferenceError("The database connection no longer exists.")
        return wrapper

    @property
    def alias(self) -> str:
        """The database's key in `DATABASES`."""
        return self.wrapper.alias

    @property
    def path(self) -> str:
        """The path of the database file, as specified in the settings."""
        return str(self.wrapper.settings_dict["NAME"])

    def in_implicit_block(self) -> bool:
        """Return whether the only open block is an `atomic(savepoint=False)`, as in `delete()`."""
        blocks = self.wrapper.atomic_blocks
        return len(blocks) == 1 and self.wrapper.commit_on_exit and not blocks[0].savepoint

    def next_mode(self, name: str | None) -> modes.Mode:
        """Return the mode for a new transaction. `name` is the mode in its BEGIN statement."""
        name = modes.MODE_BY_SQL_NAME.get(name or self.wrapper.transaction_mode or "")  # type: ignore[attr-defined]
        request = self._safe_request = self.next_safe_request
        self.next_safe_request = None
        if override := modes.current_override(self.alias):
            return override
        if name:
            return modes.Mode(name)
        if request is None:
            return modes.default_mode()
        if request.locks_first:
            return modes.Mode(keeps_lock=get_settings().keep_lock)
        return modes.Mode(modes.DEFERRED)

    def record_write_attempt(self, sql: str) -> None:
        """Record that the application is about to execute a statement that writes."""
        own_writes.record_possible_side_effect()
        if self._safe_request is not None and self.wrapper.in_atomic_block:
            self._safe_request.record_write(sql)
