"""Decides which failures the cache hides, so that it doesn't break a page that works without it.

There are three kinds of writes:

* A *strict* write, such as `incr()` or `delete()`, raises every error. It bypasses this module.
* A *skippable* write, such as `set()`, may be an invalidation or the only copy of a value. It waits
  for a raftnode that is restarting. Once such a write has failed, though, the following writes
  don't wait, because a page may make dozens of them.
* A *fill* only stores a value that the caller can compute again, such as a rendered page. It never
  waits for a missing raftnode, and does not block an event loop during a known outage.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from django.db import DatabaseError, connections, transaction

from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.cache.event_loop import outside_event_loop
from raftdjango.client import outages
from raftdjango.client.consistency_scopes import active_scope
from raftdjango.client.event_loops import is_blocking_event_loop
from raftdjango.client.starter import starter_for
from raftdjango.client.stream import ConnectionLost, Stream
from raftdjango.conf import get_settings, group_of
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.exceptions import TransactionTooLarge

logger = logging.getLogger("raftdjango.cache")

VIEW_KEY_PREFIX = "views.decorators.cache."
PAGE_KEY_PREFIXES = (VIEW_KEY_PREFIX, "template.cache.")
"""The prefixes of the keys that Django's page cache and the `{% cache %}` tag use."""

_failing_aliases: set[str] = set()
"""The databases on which this process's latest skippable write failed."""


def is_page_key(key: object) -> bool:
    """Return whether a key belongs to a cached page or template fragment."""
    return isinstance(key, str) and key.startswith(PAGE_KEY_PREFIXES)


class FailurePolicy:
    """Applies this module's rules to the reads and writes of one cache."""

    def __init__(self, alias: str) -> None:
        self.alias = alias
        self._deletion_count = 0

    @outside_event_loop
    def in_transaction(self) -> bool:
        """Return whether the caller has a transaction open. A `TestCase` does not count."""
        connection = connections[self.alias]
        if connection.connection is None:
            return connection.in_atomic_block
        return not replication_of(connection).transaction.router.in_autocommit

    def hides(self, error: DatabaseError) -> bool:
        """Return whether an error only means that the cache's file is unusable, and log it if so.

        An error is never hidden from a transaction, which it may have aborted, or from a caller
        that has asked for a consistent read.
        """
        if isinstance(error, ClusterUnavailable):
            is_unusable = active_scope(self.alias) is None  # The file has been lost.
        else:
            is_unusable = may_be_corruption(error) or "unable to open database" in str(error)
        if not is_unusable or self.in_transaction():
            return False
        logger.warning("The cache in the database %r was bypassed: %s", self.alias, error)
        return True

    def skips_large_value(self, error: TransactionTooLarge) -> bool:
        """Return whether to skip a value that a machine has no memory for, and log it if so."""
        if self.in_transaction():
            return False
        logger.warning("A large value was not cached. %s", error)
        return True

    @outside_event_loop
    def attempt(self, write: Callable[[], bool], *, is_fill: bool = False) -> bool:
        """Run a skippable write or a fill. Like `write`, return whether it succeeded."""
        try:
            if self._is_pointless(is_fill=is_fill):
                return False
            succeeded = write()
        except DatabaseError as error:
            _failing_aliases.add(self.alias)
            if not self.hides(error):
                raise
            return False
        if succeeded:
            _failing_aliases.discard(self.alias)
        else:
            _failing_aliases.add(self.alias)
        return succeeded

    def _is_pointless(self, *, is_fill: bool) -> bool:
        """Return whether to skip a write at once instead of waiting for an outage to end."""
        if not is_fill and self.alias not in _failing_aliases:
            return False
        is_outage = outages.is_known(self.alias)
        return (is_outage and is_blocking_event_loop()) or self.is_raftnode_down()

    def is_raftnode_down(self) -> bool:
        """Return whether the raftnode neither accepts connections nor starts on demand."""
        if self.alias in component_overrides or starter_for(self.alias):
            return False
        try:
            Stream(get_settings().socket_path(group_of(self.alias)), deadline=0).close()
        except ConnectionLost:
            return True
        return False

    @outside_event_loop
    def store_page(self, store: Callable[[], object]) -> None:
        """Store a page or fragment, but only after the caller's transaction has committed.

        Otherwise, a transaction that only reads would need the write lock and a majority.
        """
        deletion_count = self._deletion_count

        def store_unless_deleted() -> None:
            try:
                if deletion_count == self._deletion_count:
                    store()
            except DatabaseError as error:
                if self.in_transaction():
                    raise
                logger.warning("A page or template fragment was not cached: %s", error)

        blocks = connections[self.alias].atomic_blocks
        # A `TestCase` never commits, so it would never run the callback.
        if not blocks or getattr(blocks[0], "_from_testcase", False):
            store_unless_deleted()
        else:
            transaction.on_commit(store_unless_deleted, using=self.alias)

    def cancel_pending_pages(self) -> None:
        """Drop the pages that are waiting for a commit, so that they cannot undo a deletion."""
        self._deletion_count += 1
