"""Connects one process to the channel layer's table.

The work is divided among four threads, so that reading never waits for the write lock:

* The *writer* commits messages and group changes.
* The *reader* moves new rows into the inboxes. It only reads the local databases.
* The *claimer* claims the messages of normal channels.
* The *counter* counts those messages for `send()`. The sender may hold the write lock, so it must
  not wait for the claimer, which needs that lock.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
import uuid
from contextlib import ExitStack
from enum import Enum, auto
from typing import TYPE_CHECKING

from django.db import Error

from raftdjango.channels.batching import BatchThread
from raftdjango.channels.inboxes import Envelope, Inboxes
from raftdjango.channels.table import TABLE, Kind, MessageTable, Operation
from raftdjango.events.broadcasts import Reader
from raftdjango.events.wakeups import on_table_change
from raftdjango.models import ChannelMessage
from raftdjango.transaction.positions import Receiver, decode_positions
from raftdjango.utils.advice import instruction

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Future

logger = logging.getLogger("raftdjango.channels")

RETRY_DELAY_S = 0.5
"""Delay before reading or claiming again after a database error."""
SENDER_TIMEOUT_S = 5.0
"""Maximum time that a message waits for its sender's writes. Later messages wait behind it."""
_COLUMNS = ("prefix", "kind", "channel", "group_name", "payload", "expires_ms")

REUSE_S = 1.0
"""How long the outcome of a catch-up is reused."""


class Read(Enum):
    """A request to the reader."""

    LOCAL = auto()
    """Deliver everything that this machine has applied."""
    CONSISTENT = auto()
    """Deliver everything that the cluster has committed, if a majority is reachable."""


class Endpoint:
    """The threads and in-memory state of a channel layer in one process."""

    def __init__(self, table: MessageTable) -> None:
        self.id = uuid.uuid4().hex
        """Identifies this endpoint in the names of its process-specific channels."""
        self.inboxes = Inboxes(table.capacity_of)
        self.catch_ups = CatchUps(table.catch_up)
        self.writer = BatchThread("raftdjango-channels-writer", self._write)
        self.reader = BatchThread("raftdjango-channels-reader", self._read)
        self.claimer = BatchThread("raftdjango-channels-claimer", self._run_jobs)
        self.counter = BatchThread("raftdjango-channels-counter", self._run_jobs)
        self.normal_channels: set[str] = set()
        """The normal channels on which this process has called `receive()`."""
        self.has_position = False
        """Whether the reader has started, so that it will see every later row."""
        self._table = table
        self._rows = Reader(
            table.alias,
            ChannelMessage,
            _COLUMNS,
            time_column="sent_ms",
            cluster_column="cluster_id",
        )
        self._receiver = Receiver()
        self._is_behind = False
        self._read_lock = threading.Lock()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._subscription: ExitStack | None = None
        self._queued_wakeups: dict[str, Future[None]] = {}
        self._is_closed = threading.Event()

    def owns(self, channel: str) -> bool:
        """Return whether `channel` is a process-specific channel of this endpoint."""
        name, separator, _ = channel.partition("!")
        return bool(separator) and name.endswith(self.id)

    # -- Wake-ups -------------------------------------------------------------------------------

    def listen(self) -> None:
        """Start reacting to changes to the table, unless this has already been done."""
        with self._lock:
            if self._subscription is None:
                self._subscription = ExitStack()
                self._subscription.enter_context(
                    on_table_change(self._table.alias, [TABLE], self._on_change)
                )

    def _on_change(self) -> None:
        self._wake("reader", lambda: self.reader.submit(Read.LOCAL))
        if self.normal_channels:
            self.wake_claimer()

    def wake_claimer(self) -> None:
        """Claim messages in the background for the receivers that are waiting."""
        self._wake("claimer", lambda: self.claimer.submit(self.claim))

    def _wake(self, name: str, submit: Callable[[], Future[None]]) -> None:
        """Submit a background request unless one is already queued, and repeat it if it fails."""

        def retry_after_error(future: Future[None]) -> None:
            error = future.exception()
            if error is None or self._is_closed.is_set():
                return
            # Database errors are expected while there is no majority or the file is being replaced.
            level = logging.DEBUG if isinstance(error, Error) else logging.ERROR
            logger.log(level, "The channel layer's %s failed and will retry.", name, exc_info=error)
            timer = threading.Timer(RETRY_DELAY_S, self._wake, (name, submit))
            timer.daemon = True
            timer.start()

        with self._lock:
            queued = self._queued_wakeups.get(name)
            if self._is_closed.is_set() or (queued and not queued.running() and not queued.done()):
                return
            future = self._queued_wakeups[name] = submit()
        future.add_done_callback(retry_after_error)

    def close(self) -> list[threading.Thread]:
        """Stop listening, and return the threads that are about to exit."""
        if os.getpid() != self._pid:
            return []  # The threads and the subscription belong to the parent process.
        self._is_closed.set()
        if self._subscription is not None:
            self._subscription.close()
        threads = (self.writer.stop(), self.reader.stop(), self.claimer.stop(), self.counter.stop())
        return [thread for thread in threads if thread is not None]

    # -- Writing --------------------------------------------------------------------------------

    def _write(self, operations: list[Operation]) -> None:
        with self._table.explaining_errors():
            self._table.write(operations)

    # -- Reading --------------------------------------------------------------------------------

    def _read(self, requests: list[Read]) -> None:
        # In a `TestCase`, the test's own thread also calls this method.
        with self._read_lock, self._table.explaining_errors():
            if Read.CONSISTENT in requests:
                self.catch_ups.run()
            if not self.has_position:
                self._rows.read()
                self.has_position = True
            while self._deliver_batch():
                self.inboxes.sweep()
            self.inboxes.sweep()

    def _deliver_batch(self) -> bool:
        # Read the time first. An error after `read()` would lose the rows.
        now_ms = self._table.applied_time_ms()
        rows = self._rows.read()
        for prefix, kind, channel, group, payload, expires_ms in rows:
            if prefix == self._table.prefix:
                # The applied time is outdated if the rows were committed after it was read.
                lifetime_s = min((expires_ms - now_ms) / 1000, self._table.expiry_s)
                self._apply(kind, channel, group, Envelope(payload, time.monotonic() + lifetime_s))
        return bool(rows)

    def _apply(self, kind: int, channel: str, group: str, envelope: Envelope) -> None:
        if kind == Kind.FLUSH:
            self.inboxes.clear()
        elif kind == Kind.GROUP_SEND:
            self._deliver(self.inboxes.members(group), envelope, positions=channel)
        elif not self.owns(channel):
            return
        elif kind == Kind.SEND:
            self._deliver([channel], envelope, positions=group)
        elif kind == Kind.GROUP_ADD:
            self.add_member(group, channel)
        elif kind == Kind.GROUP_DISCARD:
            self.inboxes.discard(group, channel)

    def _deliver(self, channels: list[str], envelope: Envelope, positions: str) -> None:
        """Deliver a message once this machine has the data that the sender had seen."""
        if channels and positions:
            # A message that arrives too early is better than a message that expires.
            timeout_s = min(SENDER_TIMEOUT_S, (envelope.expires_at - time.monotonic()) / 2)
            unreached = self._receiver.wait(decode_positions(positions), timeout_s)
            if unreached and not self._is_behind:
                logger.warning(
                    "This machine timed out waiting for a sender's writes to the database %r. On a "
                    "replica or with a weaker consistency level, consumers may read stale data. To "
                    "find the cause, %s.",
                    unreached[0].alias,
                    instruction("status"),
                )
            self._is_behind = bool(unreached)
        self.inboxes.deliver(channels, envelope)

    def can_join_locally(self, group: str, channel: str) -> bool:
        """Return whether a synchronous consumer can join a group without another catch-up."""
        # A member must catch up, because another process may just have removed it from the group.
        return self.catch_ups.covers(channel) and not self.inboxes.is_member(group, channel)

    def add_member(self, group: str, channel: str) -> None:
        """Add one of this endpoint's channels to a group."""
        self.inboxes.add(group, channel, time.monotonic() + self._table.group_expiry_s)

    # -- Normal channels ------------------------------------------------------------------------

    def _run_jobs(self, jobs: list[Callable[[], None]]) -> None:
        with self._table.explaining_errors():
            for job in jobs:
                job()

    def claim(self) -> None:
        """Claim one message for each normal channel that has a waiting receiver."""
        for channel in self.normal_channels.copy():
            if self.inboxes.is_awaited(channel) and (claimed := self._table.claim(channel)):
                payload, positions = claimed
                expires_at = time.monotonic() + self._table.expiry_s
                self._deliver([channel], Envelope(payload, expires_at), positions)


class CatchUps:
    """Tracks the catch-ups of one endpoint. Only one thread at a time may call `run()`.

    Before a channel joins or leaves a group, its machine catches up with the cluster, so that the
    change takes effect after all earlier messages. Asynchronous consumers wait concurrently and
    share that round trip. Synchronous consumers all run in one thread, so the last client in a
    burst would wait for hundreds of round trips, and its handshake would time out. Two rules
    prevent this:

    * A synchronous consumer may join a group on the strength of a recent catch-up, if that catch-up
      began after the consumer's channel was created. The consumer misses nothing. At worst, it also
      receives a message that was sent after it connected, but just before it joined.
    * After a failed catch-up, the next attempt is postponed, because it would probably time out
      too.
    """

    def __init__(self, catch_up: Callable[[], bool]) -> None:
        self._catch_up = catch_up
        self._started_count = 0
        self._finished_count = 0
        self._finished_at = -math.inf
        self._has_failed = False

    def run(self) -> None:
        """Catch up with the cluster, unless an attempt has just failed."""
        if self._has_failed and self._is_recent():
            return
        self._started_count += 1
        self._has_failed = not self._catch_up()
        self._finished_count = self._started_count
        self._finished_at = time.monotonic()

    def new_channel_suffix(self) -> str:
        """Return the unique end of a channel's name, which records the catch-ups so far.

        Channels are never deleted explicitly, so a dictionary of their ages would leak memory.
        """
        return f"{os.urandom(10).hex()}-{self._started_count}"

    def covers(self, channel: str) -> bool:
        """Return whether a recent catch-up began after the channel was created."""
        count = channel.rpartition("-")[2]
        return count.isdecimal() and int(count) < self._finished_count and self._is_recent()

    def _is_recent(self) -> bool:
        return time.monotonic() - self._finished_at < REUSE_S
