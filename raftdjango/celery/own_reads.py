"""Spares Celery's own queries the wait for current data, where a stale read does no harm."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.node_client.consistency_scopes import unchecked

if TYPE_CHECKING:
    from contextlib import AbstractContextManager


def unchecked_outside_transaction(using: str) -> AbstractContextManager[None]:
    """Return `unchecked()`, unless the queries would become part of the caller's transaction.

    The caller's next query would replay them after its own wait, and could get a conflict.
    """
    return nullcontext() if connections[using].in_atomic_block else unchecked()
