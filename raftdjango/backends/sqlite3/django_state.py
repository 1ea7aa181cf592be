"""What Django is doing with a connection: its settings, its autocommit and its
`atomic()` blocks."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3 import modes

if TYPE_CHECKING:
    from django.db.backends.base.base import BaseDatabaseWrapper


class DjangoState:
    """The backend's view of one of Django's `DatabaseWrapper`s. It outlasts reconnections."""

    def __init__(self, wrapper: BaseDatabaseWrapper) -> None:
        # A weak reference lets the wrapper end with its thread, without the garbage collector.
        self._wrapper = weakref.ref(wrapper)
        self.is_beginning = False
        """Whether Django is executing the BEGIN of an `atomic()` block."""
        self.writes_as_statements = False
        """Whether writes are replicated as their SQL, and not as the rows that they change."""
        self.serves_safe_request = False
        """Whether `ATOMIC_REQUESTS` opens the next transaction for a GET, HEAD or OPTIONS."""

    @property
    def wrapper(self) -> BaseDatabaseWrapper:
        """The object that Django's code knows as `connection`."""
        wrapper = self._wrapper()
        if wrapper is None:
            raise ReferenceError("The database connection is gone.")
        return wrapper

    @property
    def alias(self) -> str:
        """The database's key in `DATABASES`."""
        return self.wrapper.alias

    @property
    def path(self) -> str:
        """The database file, as the settings name it."""
        return str(self.wrapper.settings_dict["NAME"])

    def in_implicit_block(self) -> bool:
        """Return whether the only open block is one that `delete()` or `bulk_create()` opens."""
        blocks = self.wrapper.atomic_blocks
        return len(blocks) == 1 and self.wrapper.commit_on_exit and not blocks[0].savepoint

    def next_mode(self, name: str | None) -> modes.Mode:
        """Return the mode of a transaction that begins now. `name` is the mode in its BEGIN."""
        name = modes.NAMES.get(name or self.wrapper.transaction_mode or "")  # type: ignore[attr-defined]
        is_safe, self.serves_safe_request = self.serves_safe_request, False
        return modes.chosen(self.alias) or modes.Mode(name or (modes.DEFERRED if is_safe else None))
