"""Decides which failures the cache hides, so that it doesn't break a page that works without it.

A write may be an invalidation, a lock or the only copy of a value, so it raises every error. The
exception is a recognized *refill*, which only stores a value that the caller can compute again,
such as a rendered page. A refill is skipped if it fails, and never waits for a known outage or a
missing raftnode. Django's own `DatabaseCache` follows the same rules.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from django.db import DatabaseError, connections, transaction

from raftdjango.backends.node_client.own_writes import record_write, unrecorded
from raftdjango.backends.node_client.starter import starter_for
from raftdjango.backends.node_client.stream import ConnectionLost, Stream
from raftdjango.backends.sqlite3.replication import component_overrides, replication_of
from raftdjango.cache import known_outages
from raftdjango.cache.event_loop import outside_event_loop
from raftdjango.conf import get_settings, group_of
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    TransactionConflict,
    TransactionTooLarge,
)
from raftdjango.formats.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

logger = logging.getLogger("raftdjango.cache")

VIEW_KEY_PREFIX = "views.decorators.cache."
PAGE_KEY_PREFIXES = (VIEW_KEY_PREFIX, "template.cache.")
"""The prefixes of the keys that Django's page cache and the `{% cache %}` tag use."""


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

        An error is never hidden from a transaction, which it may have aborted.
        """
        is_unusable = may_be_corruption(error) or "unable to open database" in str(error)
        if not is_unusable or self.in_transaction():
            return False
        logger.warning("The cache in the database %r was bypassed: %s", self.alias, error)
        return True

    @outside_event_loop
    def try_refill(self, write: Callable[[], object]) -> bool:
        """Call `write`, and return False instead of raising if the cluster cannot accept it.

        A failed write aborts an enclosing transaction. In a transaction, the write is therefore
        skipped if it is known to fail, and any other failure is raised.
        """
        if self._is_raftnode_down() or known_outages.continues(self.alias):
            return False
        if self.in_transaction():
            if self._is_read_only():
                return False
            write()
            return True
        try:
            with self._as_repeatable_write():
                write()
        except (ClusterUnavailable, CommitUncertain, TransactionConflict):
            pass
        except TransactionTooLarge as error:
            logger.warning("A large value was not cached. %s", error)
        except DatabaseError as error:
            if not self.hides(error):
                raise
        else:
            return True
        return False

    @outside_event_loop
    def write_repeatable(self, write: Callable[[], object]) -> None:
        """Call `write`, which does no harm if its request is retried. Raise any error."""
        with self._as_repeatable_write():
            write()

    @contextmanager
    def _as_repeatable_write(self) -> Iterator[None]:
        """Record the block's write for read-your-writes, but not as a commit of the request."""
        replication = replication_of(connections[self.alias])
        previous_index = replication.last_index
        with unrecorded():
            yield
        if replication.last_index != previous_index:
            record_write(self.alias, replication.last_index)

    def _is_read_only(self) -> bool:
        """Return whether the local raftnode is rejecting all writes to the database."""
        with suppress(ClusterUnavailable):
            status = replication_of(connections[self.alias]).client.status(timeout_s=0)
            return bool(status.get("read_only"))
        return False

    def _is_raftnode_down(self) -> bool:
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
                    self.try_refill(store)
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
