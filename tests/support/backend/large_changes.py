"""Lowers the threshold above which an UPDATE or DELETE is replicated without its rows."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING
from unittest import mock

from raftdjango.backends.sqlite3 import large_batches, large_changes
from raftdjango.backends.sqlite3.capture import triggers

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def every_change_is_large() -> Iterator[None]:
    """Treat one row as many. This affects only capture triggers that are created in the block."""
    with (
        mock.patch.object(triggers, "GROWTH_CHECK_ROWS", 1),
        mock.patch.multiple(
            large_changes, JOURNAL_ROWS_MIN=0, KEYS_PER_OPERATION=3, VALUES_PER_OPERATION=2
        ),
        mock.patch.multiple(large_batches, EXECUTIONS_MIN=1, CHUNK_EXECUTIONS=3),
    ):
        yield
