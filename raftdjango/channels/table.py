"""The queries on the channel layer's table. They block, so they never run in an event loop.

A process-specific channel, whose name contains "!", belongs to one process. Its messages and group
changes are broadcast, and that process picks them out. A normal channel has no owner, so its
messages and memberships remain in the table until they are claimed or expire.

A recovery can lose the write that claimed a message. To keep delivery at most once, a message is
therefore never claimed in a cluster other than the one in which it was sent.

A message carries its sender's positions in the other databases (see `transaction/positions.py`).
It is addressed to either a channel or a group, so the positions occupy the column that is unused.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import how_to_add_database, replicated_aliases
from raftdjango.events import broadcasts
from raftdjango.events.sources import local_database
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.models import ChannelMessage
from raftdjango.transaction.positions import current_positions, encode_positions
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.db.models import QuerySet

logger = logging.getLogger("raftdjango.channels")

Kind = ChannelMessage.Kind
TABLE = ChannelMessage._meta.db_table
CATCH_UP_TIMEOUT_S = 1.0
"""This timeout is short because clients must be able to connect while there is no majority."""


class Operation(NamedTuple):
    """A call to the layer that is written to the table."""

    kind: Kind
    channel: str = ""
    group: str = ""
    payload: bytes = b""
    databases: tuple[str, ...] = ()
    """For a message, the other databases that its sender may have used."""


@dataclass(frozen=True)
class MessageTable:
    """The rows of one channel layer."""

    alias: str
    prefix: str
    expiry_s: float
    group_expiry_s: float
    capacity_of: Callable[[str], int]

    @contextmanager
    def explaining_errors(self) -> Iterator[None]:
        """Raise `ImproperlyConfigured` if the database isn't replicated or has no table."""
        if self.alias not in replicated_aliases():
            raise ImproperlyConfigured(
                f"The channel layer's database {self.alias!r} is missing or not replicated. "
                + how_to_add_database(self.alias)
            )
        try:
            yield
        except OperationalError as error:
            if f"no such table: {TABLE}" not in str(error):
                raise
            raise ImproperlyConfigured(
                f"The channel layer's table does not exist in database {self.alias!r}. Run: "
                f"{command('manage', 'migrate', '--database', self.alias)}"
            ) from error

    # -- Writing --------------------------------------------------------------------------------

    def write(self, operations: list[Operation]) -> None:
        """Commit concurrent operations. A write whose outcome is uncertain is never repeated."""
        now_ms = broadcasts.purge(self.alias, [ChannelMessage])
        for operation in operations:
            self._delete_superseded_rows(operation)
        self._append(operations, now_ms)
        group_sends = [operation for operation in operations if operation.kind is Kind.GROUP_SEND]
        if not group_sends:
            return
        # This machine has now applied every membership that was committed before the messages.
        try:
            self._copy_to_normal_channels(group_sends, now_ms)
        except OperationalError as error:
            # An exception would invite the caller to repeat a message that others have received.
            logger.warning("A group's message may not have reached its normal channels: %s", error)

    def _delete_superseded_rows(self, operation: Operation) -> None:
        if operation.kind is Kind.FLUSH:
            self._rows().delete()
        elif operation.kind is Kind.GROUP_DISCARD and "!" not in operation.channel:
            self._rows().filter(
                kind=Kind.MEMBERSHIP, channel=operation.channel, group_name=operation.group
            ).delete()

    def _copy_to_normal_channels(self, group_sends: list[Operation], now_ms: int) -> None:
        memberships = self._rows().filter(kind=Kind.MEMBERSHIP, expires_ms__gt=now_ms)
        for group, channel in list(memberships.values_list("group_name", "channel").distinct()):
            sends = [send for send in group_sends if send.group == group]
            if not sends:
                continue
            room = max(0, self.capacity_of(channel) - self._queued(channel, now_ms).count())
            copies = [
                send._replace(kind=Kind.QUEUED, channel=channel, group="") for send in sends[:room]
            ]
            if copies:
                self._append(copies, now_ms)

    def _append(self, operations: list[Operation], now_ms: int) -> None:
        cluster_id = self._cluster_id()
        rows = [self._row(operation, now_ms, cluster_id) for operation in operations]
        broadcasts.append(self.alias, rows)

    def _row(self, operation: Operation, now_ms: int, cluster_id: bytes) -> ChannelMessage:
        lifetime_s = self.group_expiry_s if operation.kind is Kind.MEMBERSHIP else self.expiry_s
        positions = encode_positions(current_positions(operation.databases))
        return ChannelMessage(
            prefix=self.prefix,
            kind=operation.kind.value,
            channel=operation.channel or positions,
            group_name=operation.group or positions,
            sent_ms=now_ms,
            expires_ms=now_ms + int(1000 * lifetime_s),
            payload=operation.payload,
            cluster_id=cluster_id,
        )

    # -- Normal channels ------------------------------------------------------------------------

    def queue_length(self, channel: str) -> int:
        """Return the number of unclaimed messages of a normal channel, as seen on this machine."""
        if not self._queued(channel, self.applied_time_ms()).exists():
            return 0
        return self._queued(channel, self._current_time_ms()).count()

    def claim(self, channel: str) -> tuple[bytes, str] | None:
        """Delete a normal channel's oldest message, and return its payload and its positions."""
        if not self._queued(channel, self.applied_time_ms()).exists():
            return None
        queued = self._queued(channel, self._current_time_ms())
        while row := queued.order_by("pk").first():
            # If the outcome is uncertain, another receiver may have deleted the row instead.
            with suppress(CommitUncertain):
                deleted_count, _ = queued.filter(pk=row.pk, expires_ms=row.expires_ms).delete()
                if deleted_count:
                    return bytes(row.payload), row.group_name
        return None

    def _queued(self, channel: str, now_ms: int) -> QuerySet[ChannelMessage]:
        return self._rows().filter(
            kind=Kind.QUEUED, channel=channel, expires_ms__gt=now_ms, cluster_id=self._cluster_id()
        )

    def _cluster_id(self) -> bytes:
        with local_database(self.alias) as database:
            return broadcasts.cluster_id_of(database)

    def _rows(self) -> QuerySet[ChannelMessage]:
        return ChannelMessage.objects.using(self.alias).filter(prefix=self.prefix)

    # -- Cluster time ---------------------------------------------------------------------------

    def applied_time_ms(self) -> int:
        """Return the cluster time of the last entry that this machine has applied."""
        with local_database(self.alias) as database:
            state = read_state(database, any_format_version=True)
        return state.time_ms if state else 0

    def _current_time_ms(self) -> int:
        # The client extrapolates from its last response, which may predate an outage.
        self.catch_up()
        return replication_of(connections[self.alias]).client.cluster_time_ms()

    def catch_up(self) -> bool:
        """Wait briefly until this machine has applied all commits. Return False on failure."""
        connection = connections[self.alias]
        connection.ensure_connection()
        with suppress(ClusterUnavailable):
            replication_of(connection).proposer.refresh(CATCH_UP_TIMEOUT_S)
            return True
        return False
