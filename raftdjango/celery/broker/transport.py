"""The kombu transport and channel for `raftdjango://`.

Exchanges and bindings exist only in the process that declares them. A message for a shared queue is
stored as a row (see `queues.py`). A *private* queue lasts only as long as its listener and has no
rows. Instead, it receives the broadcasts that match its bindings (see `notices.py`).

There is no broker connection that could break, so the transport declares no `connection_errors`.
As a result, kombu never retries a write that may already have been committed, and a worker never
reconnects, which would cause its pool to lose track of running tasks.
"""

# mypy: allow-untyped-calls

from __future__ import annotations

import os
import socket
import threading
import time
from collections import deque
from contextlib import ExitStack, suppress
from functools import partial
from queue import Empty
from typing import TYPE_CHECKING, Any, NoReturn

from amqp.protocol import queue_declare_ok_t  # type: ignore[import-untyped]
from celery import current_app
from celery.signals import worker_shutting_down
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections, transaction
from django.utils.functional import cached_property
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.json import loads

from raftdjango import __version__
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.blocked_results import record_uncommitted, reject_blocked_replies
from raftdjango.celery.broker import (
    PREFIX,
    SCHEME,
    broker_alias,
    describe_invalid_alias,
    notices,
    queues,
)
from raftdjango.celery.broker.cancelling import parse_command, parse_revocation
from raftdjango.celery.broker.holder import Disposition, HeldMessage, Holder
from raftdjango.celery.broker.sending import batched, current_batch, write_with_retry
from raftdjango.celery.broker.worker import (
    SHUTDOWN_TIMEOUT_S,
    WorkerProcessState,
    defer_until_task_ends,
)
from raftdjango.celery.event_loops import outside_event_loop
from raftdjango.celery.models import Notice
from raftdjango.celery.own_reads import unchecked_outside_transaction
from raftdjango.conf import replicated_aliases
from raftdjango.events.sources import local_database
from raftdjango.events.wakeups import on_table_change
from raftdjango.formats.sql.schema import has_table

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

RESULT_RETENTION_S = 86_400
"""How long an unread `rpc://` result is kept. This matches Celery's default `result_expires`."""
NOTICE_TABLES = (Notice._meta.db_table,)
NO_ACK_POLL_INTERVAL_S = 0.02
"""Interval at which `drain_events()` polls the shared queues that have no holder."""
SLOW_POLL_INTERVAL_S = 1.0
"""Interval at which a consumer reads notices without a wake-up, in case a read has failed."""

BUSY_POLL_INTERVAL_S = 0.05


class Message(virtual.Message):
    """A kombu message with a reference to its `HeldMessage`, if it was prefetched by a holder."""

    def __init__(self, payload: dict[str, Any], channel: Any = None, **kwargs: Any) -> None:
        self.held: HeldMessage | None = payload.pop("held", None)
        super().__init__(payload, channel, **kwargs)
        if self.held is not None:
            self.delivery_tag = self.held
            self.delivery_info = {**self.delivery_info, "redelivered": self.held.redelivered}


class Channel(virtual.Channel):
    """Publishes in the caller's thread and transaction, and consumes through a `Holder`."""

    Message = Message
    supports_fanout = True
    do_restore = False

    def __init__(self, connection: Transport, **kwargs: Any) -> None:
        super().__init__(connection, **kwargs)
        self.using = connection.using
        self.client = RedisClient(self.using)
        self._pid = os.getpid()
        self._receivers_by_queue: dict[str, Callable[[Any], None]] = {}
        self._no_ack_queues: set[str] = set()
        """Shared queues that are consumed without acknowledgments, and so need no holder."""

    @cached_property
    def holder(self) -> Holder:
        """The `Holder` that tracks unacknowledged messages, created and started on first use."""
        holder = Holder(self.using, self.connection.create_waker())
        holder.prefetch_limit = self.qos.prefetch_count
        holder.start()
        return holder

    @property
    def _started_holder(self) -> Holder | None:
        """The holder if it was started in this process, or None."""
        return vars(self).get("holder") if self._pid == os.getpid() else None

    @property
    def needs_polling(self) -> bool:
        """Whether the channel consumes a shared queue for which nothing wakes the consumer."""
        return bool(self._no_ack_queues)

    @property
    def holds_messages(self) -> bool:
        """Whether the channel has prefetched messages that are not settled yet."""
        return self._started_holder is not None and bool(self._started_holder.held)

    # -- Declaring -----------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **kwargs: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **kwargs)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,  # noqa: FBT001, FBT002
        **kwargs: Any,
    ) -> Any:
        """Declare a queue.

        Only a passive declaration counts the queue's messages. Every sender declares its queue, so
        counting on each declaration would be wasteful.
        """
        queue = queue or f"amq.gen-{os.urandom(16).hex()}"
        if passive:
            return queue_declare_ok_t(queue, self._size(queue), 0)
        has_expiry = "x-expires" in (kwargs.get("arguments") or {})
        if has_expiry or kwargs.get("auto_delete") or kwargs.get("exclusive"):
            self.connection.private_queues.add(queue)
        return queue_declare_ok_t(queue, 0, 0)

    @outside_event_loop
    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        if queue in self.connection.private_queues and queue not in self.connection.inboxes:
            self.connection.inboxes[queue] = notices.Listener(self.using), deque()

    def queue_delete(self, queue: str, *args: Any, **kwargs: Any) -> None:
        """Remove a queue's bindings and delete its waiting messages."""
        if kwargs.get("if_empty") and self._size(queue):
            return
        for exchange, routing_key, arguments in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key, arguments)
        if self.connection.inboxes.pop(queue, None) is None:
            self._purge(queue)

    def _size(self, queue: str) -> int:
        return queues.waiting(self.using, queue).count()

    def _purge(self, queue: str) -> int:
        rows = queues.waiting(self.using, queue)
        return rows.delete()[0] if rows.exists() else 0

    # -- Publishing ----------------------------------------------------------------------------

    @outside_event_loop
    def basic_publish(self, message: Any, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Write a message to all matching shared queues. If there are none, post it as a notice."""
        command = parse_command(current_app, exchange, message)
        if revoke := parse_revocation(current_app, self.using, command):
            self._write(revoke)
        elif command.get("reply_to"):
            reject_blocked_replies(self.using, command["method"])
        self._inplace_augment_message(message, exchange, routing_key)
        queue_names = self._route(message, exchange, routing_key)
        if not queue_names:
            self._publish_notice(message, exchange, routing_key)
            return
        with batched(self.using if len(queue_names) > 1 else None):
            for name in queue_names:
                self._put(name, message)

    def _publish_notice(self, message: Any, exchange: str, routing_key: str) -> None:
        notice = notices.build(exchange, routing_key, message)
        post = partial(notices.post, self.using, [notice])
        if WorkerProcessState.step is not None and WorkerProcessState.step.intercept_notice(
            notice, post
        ):
            return
        write = partial(self._write, post)
        batch = current_batch(self.using)
        if batch is not None:
            batch.after_commit.append(write)
        else:
            transaction.on_commit(write, using=self.using)

    def _route(self, message: Any, exchange: str, routing_key: str) -> list[str]:
        """Return the names of the queues in which to store a message."""
        if not exchange:
            return [routing_key]
        is_task = "task" in message["headers"]
        if is_task:
            self._declare_task_queues()
        queue_names = sorted(self._lookup(exchange, routing_key))
        if not is_task or self.typeof(exchange).type == "fanout":
            return [name for name in queue_names if name not in self.connection.private_queues]
        if not queue_names:
            raise LookupError(
                f"Task {message['headers']['task']} was not sent because no queue is bound to "
                f"exchange {exchange!r} with routing key {routing_key!r}. Add a matching queue to "
                "CELERY_TASK_QUEUES."
            )
        return queue_names

    def _declare_task_queues(self) -> None:
        """Declare the app's queues, because bindings are not shared between processes."""
        for queue in list(current_app.amqp.queues.values()):
            if not self.state.queue_index.get(queue.name):
                queue(self).declare()

    def _put(self, queue: str, message: Any, **kwargs: Any) -> None:
        is_result = _is_rpc_result(message)

        def put() -> None:
            expires_ms = None
            if is_result:
                expires_ms = notices.purge_and_get_expiry(self.using, RESULT_RETENTION_S)
            queues.put(self.using, queue, message, expires_ms=expires_ms)

        if not is_result and (batch := current_batch(self.using)) is not None:
            batch.add_task(queue, message)
            return
        write = partial(self._write, put)
        in_atomic_block = connections[self.using].in_atomic_block
        if in_atomic_block and defer_until_task_ends(message["headers"], write):
            return
        write()
        # Version 1 of Celery's message protocol has no header with the task ID.
        if not is_result and (task_id := message["properties"].get("correlation_id")):
            record_uncommitted(self.using, [task_id])

    def _write(self, write: Callable[[], None]) -> None:
        write_with_retry(self.using, write)

    # -- Consuming -----------------------------------------------------------------------------

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,  # noqa: FBT001
        callback: Any,
        consumer_tag: str,
        **kwargs: Any,
    ) -> None:
        """Start delivering a queue's messages."""
        super().basic_consume(queue, True, callback, consumer_tag, **kwargs)  # noqa: FBT003
        self._receivers_by_queue[queue] = self.connection._callbacks[queue]
        if not no_ack:
            self.holder.queues = [*self.holder.queues, queue]
            self.holder.notify()
        elif queue not in self.connection.inboxes:
            self._no_ack_queues.add(queue)

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop delivering a queue's messages."""
        queue = self._tag_to_queue.get(consumer_tag, "")
        super().basic_cancel(consumer_tag)
        self._receivers_by_queue.pop(queue, None)
        self._no_ack_queues.discard(queue)
        if self._started_holder is not None:
            self._started_holder.cancel(queue)

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *args: Any, **kwargs: Any
    ) -> None:
        self.qos.prefetch_count = prefetch_count
        if self._started_holder is not None:
            self._started_holder.prefetch_limit = prefetch_count

    def basic_ack(self, delivery_tag: Any, multiple: bool = False) -> None:  # noqa: FBT001, FBT002
        if isinstance(delivery_tag, HeldMessage):
            self.holder.settle(delivery_tag, Disposition.FINISHED)
        elif delivery_tag in self.qos._delivered:
            super().basic_ack(delivery_tag)

    def basic_reject(
        self,
        delivery_tag: Any,
        requeue: bool = False,  # noqa: FBT001, FBT002
    ) -> None:
        if isinstance(delivery_tag, HeldMessage):
            self.holder.settle(delivery_tag, _rejection_disposition(delivery_tag, requeue=requeue))
        elif delivery_tag in self.qos._delivered:
            super().basic_reject(delivery_tag, requeue)

    def _get(self, queue: str, timeout: float | None = None) -> Any:
        """Remove and return the next message. The `rpc://` backend uses this to read results."""
        if queues.has_work(self.using, [queue]):
            # The commit fails if another consumer has taken the message.
            with unchecked_outside_transaction(self.using), transaction.atomic(self.using):
                replication_of(connections[self.using]).transaction.acquire_write_lock()
                payload = queues.pop(self.using, queue)
            if payload is not None:
                return loads(payload)
        raise Empty

    def deliver(self) -> bool:
        """Dispatch the tasks that may start, and deliver one prefetched message.

        Return whether a message was delivered.
        """
        holder = self._started_holder
        if holder is None:
            return False
        if holder.gate is not None:
            holder.gate.dispatch()
        while holder.undelivered:
            held = holder.undelivered.popleft()
            receive = self._receivers_by_queue.get(held.queue)
            if receive is None:
                holder.settle(held, Disposition.RETURNED)
            elif held.disposition is None:
                self._decode(holder, held, receive)
                return True
        return False

    def _decode(self, holder: Holder, held: HeldMessage, receive: Callable[[Any], None]) -> None:
        """Decode a message and pass it to its consumer.

        In a worker, a failure is recorded against the message so that a bad message cannot crash
        one worker after another.
        """
        try:
            receive(loads(held.payload) | {"held": held})
        except BaseException as error:
            if holder.gate is None:
                raise
            held.error_text = repr(error)
            if not isinstance(error, Exception):
                holder.settle(held, Disposition.DIED)
                raise
            holder.settle(held, Disposition.REJECTED)
        holder.mark_decoded(held)

    def poll(self) -> bool:
        """Deliver one notice or no-ack message. Return whether anything was delivered."""
        for queue, receive in list(self._receivers_by_queue.items()):
            try:
                if queue in self._no_ack_queues:
                    message = self._get(queue)
                else:
                    message = self._next_notice(queue)
            except Empty:
                continue
            receive(message)
            return True
        return False

    def _next_notice(self, queue: str) -> Any:
        if queue not in self.connection.inboxes:
            raise Empty
        listener, inbox = self.connection.inboxes[queue]
        # Reading can fail, for example while the node is replacing its database file. The notices
        # are then read by a later poll.
        with suppress(Error):
            while not inbox and (rows := listener.read()):
                for exchange, routing_key, payload in rows:
                    if queue in self._lookup(exchange, routing_key):
                        inbox.append(payload)
        if not inbox:
            raise Empty
        return loads(inbox.popleft())

    def close(self) -> None:
        """Close the channel and requeue the messages whose tasks have not started."""
        super().close()
        holder = self._started_holder
        if holder is not None:
            holder.close()
            if holder.gate is None:  # A worker waits at process exit instead.
                holder.join(SHUTDOWN_TIMEOUT_S)


def _is_rpc_result(message: Any) -> bool:
    properties = message["properties"]
    return (
        "correlation_id" in properties
        and "reply_to" not in properties
        and "task" not in message["headers"]
    )


def _rejection_disposition(held: HeldMessage, *, requeue: bool) -> Disposition:
    if not requeue:
        return Disposition.REJECTED
    # If Celery requeues a started task that didn't raise `Reject`, the task's process was lost or
    # hit the time limit.
    if held.has_started and not held.raised_reject:
        return Disposition.DIED
    return Disposition.RETURNED


class Transport(virtual.Transport):
    """A kombu transport that uses Django's database connections instead of opening its own."""

    Channel = Channel
    driver_type = SCHEME
    driver_name = SCHEME
    connection_errors = ()  # type: ignore[assignment]
    channel_errors = ()  # type: ignore[assignment]
    can_parse_url = True  # Otherwise, kombu would convert the alias to lowercase.
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.using = str(broker_alias(client.hostname) or broker_alias(PREFIX))
        self.private_queues: set[str] = set()
        self.inboxes: dict[str, tuple[notices.Listener, deque[str]]] = {}
        """The listener and the undelivered payloads of each bound private queue."""
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._unregister: Callable[[], None] = lambda: None

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, *args: Any, **kwargs: Any) -> str:
        return uri

    def establish_connection(self) -> Any:
        if self.using not in replicated_aliases():
            raise ImproperlyConfigured(" ".join(describe_invalid_alias(self.using)))
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        self._unregister()
        super().close_connection(connection)
        for sock in self._sockets or ():
            sock.close()
        self._sockets = None

    def create_waker(self) -> Callable[[], None]:
        """Return a function that a holder's thread can call to wake the consuming thread."""
        _, writer = self._wakeup_sockets()

        def wake() -> None:
            with suppress(OSError):  # The socket's buffer is full or the socket is closed.
                writer.send(b".")

        return wake

    def _wakeup_sockets(self) -> tuple[socket.socket, socket.socket]:
        if self._sockets is None:
            self._sockets = socket.socketpair()
            for sock in self._sockets:
                sock.setblocking(False)  # noqa: FBT003
        return self._sockets

    def _wait_for_wakeup(self, timeout_s: float) -> None:
        # Use a socket timeout because `select()` fails for file descriptors of 1024 and above.
        reader, _ = self._wakeup_sockets()
        reader.settimeout(timeout_s)
        with suppress(BlockingIOError, TimeoutError):
            reader.recv(4096)

    @outside_event_loop
    def drain_events(self, connection: Any, timeout: float | None = None, **_: Any) -> None:
        """Deliver one message, or raise `TimeoutError` if none arrives in time."""
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        with ExitStack() as stack:
            if self.inboxes:
                stack.enter_context(on_table_change(self.using, NOTICE_TABLES, self.create_waker()))
            while not any(channel.poll() or channel.deliver() for channel in list(self.channels)):
                remaining_s = deadline - time.monotonic()
                if remaining_s <= 0:
                    raise TimeoutError
                self._wait_for_wakeup(min(remaining_s, self._poll_interval_s()))

    def _poll_interval_s(self) -> float:
        if any(channel.needs_polling for channel in list(self.channels)):
            return NO_ACK_POLL_INTERVAL_S
        return SLOW_POLL_INTERVAL_S

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Register callbacks that deliver messages from the worker's event loop."""
        wake = self.create_waker()
        consumer = ConsumerLoop(loop, self.channels, wake)
        reader, _ = self._wakeup_sockets()

        def on_wakeup() -> None:
            self._wait_for_wakeup(0)
            consumer.deliver()

        def on_shutdown(**kwargs: Any) -> None:
            wake()  # Celery's signal handler only sets a flag, which a sleeping loop would not see.

        cleanup = ExitStack()
        self._unregister = cleanup.close
        cleanup.enter_context(on_table_change(self.using, NOTICE_TABLES, consumer.on_notices))
        timer = loop.call_repeatedly(SLOW_POLL_INTERVAL_S, consumer.poll)
        cleanup.callback(timer.cancel)
        loop.add_reader(reader, on_wakeup)
        cleanup.callback(loop.remove, reader)
        worker_shutting_down.connect(on_shutdown, weak=False)
        cleanup.callback(worker_shutting_down.disconnect, on_shutdown)


class ConsumerLoop:
    """The callbacks that a transport registers with a worker's event loop.

    Older releases of kombu do not wake the loop for a callback that a pool thread or a remote
    control command has queued, such as a rejection. The loop therefore polls quickly while the
    worker holds messages, and once more after each wake-up.
    """

    def __init__(self, loop: Any, channels: Sequence[Channel], wake: Callable[[], None]) -> None:
        """`channels` is the transport's own list, and `wake` makes the loop call `deliver()`."""
        self._loop = loop
        self._channels = channels
        self._wake = wake
        self._has_notices = threading.Event()
        self._is_poll_scheduled = False

    def on_notices(self) -> None:
        """Make the loop read the new notices. Any thread may call this."""
        self._has_notices.set()
        self._wake()

    def deliver(self) -> None:
        """Deliver at most one task from each channel.

        With --autoscale, any message may fork a pool process, and Celery kills that process unless
        the loop reads its startup message within four seconds.
        """
        self._schedule_poll()
        if self._has_notices.is_set():
            self._has_notices.clear()
            # Use a timer, because the loop logs a timer's errors instead of ending.
            self._loop.call_later(0, self.poll)
        for channel in list(self._channels):
            if channel.deliver():
                self._wake()

    def poll(self) -> None:
        """Deliver all notices and no-ack messages."""
        for channel in list(self._channels):
            if channel.needs_polling or channel.holds_messages:
                self._schedule_poll()
            while channel.poll():
                self._schedule_poll()

    def _schedule_poll(self) -> None:
        if not self._is_poll_scheduled:
            self._is_poll_scheduled = True
            self._loop.call_later(BUSY_POLL_INTERVAL_S, self._run_scheduled_poll)

    def _run_scheduled_poll(self) -> None:
        self._is_poll_scheduled = False
        self.poll()


class RedisClient:
    """Provides the Redis commands that health checks use."""

    def __init__(self, using: str) -> None:
        self._using = using

    def llen(self, name: str | bytes) -> int:
        """Return the number of due tasks in a queue that no worker has prefetched.

        As with Redis, tasks that are waiting for their ETA don't count as a backlog.
        """
        queue = name.decode() if isinstance(name, bytes) else name
        try:
            with local_database(self._using) as database:
                if not has_table(database, queues.TABLE):
                    return 0  # System checks run before `migrate` has created the table.
            return queues.count_due(self._using, queue)
        except Error as error:
            # Callers expect an `OSError` from an unavailable broker. In a system check, any other
            # exception would also abort the commands that repair the database.
            raise ConnectionError(
                f"The Celery queues in the database {self._using!r} cannot be read: {error}"
            ) from error

    def ping(self) -> bool:
        """Return True, or raise `ConnectionError` if the queues cannot be read."""
        self.llen("")
        return True

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"The raftdjango:// broker does not support the Redis command {name!r}. Its client "
            "provides only llen() and ping(). To list or cancel tasks, run: celery queues"
        )
