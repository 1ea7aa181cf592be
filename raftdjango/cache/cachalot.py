"""Makes django-cachalot invalidate a table after a write to it, instead of before the write.

Outside `atomic()`, django-cachalot invalidates first. A reader then has time to cache the old rows
again, by default forever, until its machine has applied the write. Inside `atomic()`, the library
postpones the invalidation until the commit. This module uses the same mechanism for all ORM writes.
"""

from __future__ import annotations

import functools
from typing import Any

from cachalot.cache import cachalot_caches

from raftdjango.backends.sqlite3 import compiler


@functools.cache
def postpone_invalidations() -> None:
    """Extend the replicated backend's compilers. Only the first call has an effect."""
    # The library patches Django's base classes, so the order of INSTALLED_APPS doesn't matter.
    for name in ("SQLInsertCompiler", "SQLUpdateCompiler", "SQLDeleteCompiler"):
        setattr(compiler, name, type(name, (_InvalidateAfterWrite, getattr(compiler, name)), {}))


class _InvalidateAfterWrite:
    connection: Any

    def execute_sql(self, *args: Any, **kwargs: Any) -> Any:
        alias = self.connection.alias
        cachalot_caches.enter_atomic(alias)
        try:
            return super().execute_sql(*args, **kwargs)  # type: ignore[misc]
        finally:
            # Invalidate after an error too, because the write may have been applied.
            cachalot_caches.exit_atomic(alias, commit=True)
