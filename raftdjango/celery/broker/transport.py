"""kombu's transport and channel for `raftdjango://`.

Exchanges and bindings exist only in the process that declares them. A message for a shared queue
becomes a row of `queues.py`. A *private* queue, which ends with its listener, has no rows: it
receives the `notices.py` that its bindings match.

There is no connection that could break, so the transport has no `connection_errors`. kombu thus
never repeats a write, which may have been committed, and a worker never reconnects, which would
make its pool forget the tasks that run.
"""

# mypy: allow-untyped-calls

from __future__ import annotations

import os
import socket
import time
from collections import deque
from contextlib import suppress
from functools import cached_property, partial
from queue import Empty
from typing import TYPE_CHECKING, Any

from amqp.protocol import queue_declare_ok_t  # type: ignore[import-untyped]
from celery import current_app
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, connections, transaction
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.utils.json import loads

from raftdjango import __version__
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.celery.broker import PREFIX, SCHEME, broker_alias, not_replicated, notices, queues
from raftdjango.celery.broker.cancelling import revocation
from raftdjango.celery.broker.holder import End, Held, Holder
from raftdjango.celery.broker.sending import current_batch, together, write_patiently
from raftdjango.celery.broker.worker import LAST_WRITE_S, ThisProcess, defers
from raftdjango.celery.event_loops import outside_event_loop
from raftdjango.conf import replicated_aliases
from raftdjango.events.poller import POLL_S

if TYPE_CHECKING:
    from collections.abc import Callable

RESULT_KEPT_S = 86_400
"""A result of `rpc://` that nobody reads is deleted after Celery's default `result_expires`."""
LISTEN_S = 0.05
"""The interval at which a worker looks for notices."""


class Message(virtual.Message):
    """A message that knows its row."""

    def __init__(self, payload: dict[str, Any], channel: Any = None, **kwargs: Any) -> None:
        self.held: Held | None = payload.pop("held", None)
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
        self.using, self._pid = connection.using, os.getpid()
        self._receivers: dict[str, Callable[[Any], None]] = {}
        self._polled: set[str] = set()
        """The queues whose consumers acknowledge nothing, and so need no holder."""

    @cached_property
    def holder(self) -> Holder:
        """The holder of the messages that this channel's consumers have to acknowledge."""
        holder = Holder(self.using, self.connection.waker())
        holder.limit = self.qos.prefetch_count
        holder.start()
        return holder

    @property
    def _holder(self) -> Holder | None:
        return vars(self).get("holder") if self._pid == os.getpid() else None

    # -- declaring -----------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **kwargs: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **kwargs)

    def queue_declare(self, queue: str = "", passive: bool = False, **kwargs: Any) -> Any:  # noqa: FBT001, FBT002
        """Count the queue's messages only for who asks: each sender declares its queue."""
        queue = queue or f"amq.gen-{os.urandom(16).hex()}"
        if passive:
            return queue_declare_ok_t(queue, self._size(queue), 0)
        expires = "x-expires" in (kwargs.get("arguments") or {})
        if expires or kwargs.get("auto_delete") or kwargs.get("exclusive"):
            self.connection.private.add(queue)
        return queue_declare_ok_t(queue, 0, 0)

    @outside_event_loop
    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        if queue in self.connection.private and queue not in self.connection.inboxes:
            self.connection.inboxes[queue] = notices.Listener(self.using), deque()

    def queue_delete(self, queue: str, *args: Any, **kwargs: Any) -> None:
        """Forget a queue's bindings, and delete its messages."""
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

    # -- publishing ----------------------------------------------------------------------------

    @outside_event_loop
    def basic_publish(self, message: Any, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Write a message to the queues that it is routed to, or else as a notice."""
        if revoke := revocation(current_app, self.using, exchange, message):
            self._write(revoke)
        self._inplace_augment_message(message, exchange, routing_key)
        if names := self._route(message, exchange, routing_key):
            with together(self.using if len(names) > 1 else None):
                for name in names:
                    self._put(name, message)
            return
        notice = notices.build(exchange, routing_key, message)
        post = partial(notices.post, self.using, [notice])
        if ThisProcess.step is not None and ThisProcess.step.takes_over(notice, post):
            return
        write = partial(self._write, post)
        if (batch := current_batch(self.using)) is not None:
            batch.after_commit.append(write)
        else:
            transaction.on_commit(write, using=self.using)

    def _route(self, message: Any, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        if is_task := "task" in message["headers"]:
            for queue in list(current_app.amqp.queues.values()):
                if not self.state.queue_index.get(queue.name):
                    queue(self).declare()
        names = sorted(self._lookup(exchange, routing_key))
        if not is_task or self.typeof(exchange).type == "fanout":
            return [name for name in names if name not in self.connection.private]
        if not names:
            raise LookupError(
                f"The task {message['headers']['task']} was not sent: no queue is bound to the "
                f"exchange {exchange!r} with the routing key {routing_key!r}. Add one to "
                "CELERY_TASK_QUEUES."
            )
        return names

    def _put(self, queue: str, message: Any, **kwargs: Any) -> None:
        properties = message["properties"]
        is_result = "correlation_id" in properties and not (
            "reply_to" in properties or "task" in message["headers"]
        )

        def put() -> None:
            expires_ms = notices.expiry(self.using, RESULT_KEPT_S) if is_result else None
            queues.put(self.using, queue, message, expires_ms=expires_ms)

        if not is_result and (batch := current_batch(self.using)) is not None:
            batch.add_task(queue, message)
            return
        write = partial(self._write, put)
        if not (connections[self.using].in_atomic_block and defers(message["headers"], write)):
            write()

    def _write(self, write: Callable[[], None]) -> None:
        write_patiently(self.using, write)

    # -- consuming -----------------------------------------------------------------------------

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,  # noqa: FBT001
        callback: Any,
        consumer_tag: str,
        **kwargs: Any,
    ) -> None:
        """Begin to deliver a queue's messages."""
        super().basic_consume(queue, True, callback, consumer_tag, **kwargs)  # noqa: FBT003
        self._receivers[queue] = self.connection._callbacks[queue]
        if not no_ack:
            self.holder.queues = [*self.holder.queues, queue]
        elif queue not in self.connection.inboxes:
            self._polled.add(queue)

    def basic_cancel(self, consumer_tag: str) -> None:
        """Stop delivering a queue's messages."""
        queue = self._tag_to_queue.get(consumer_tag, "")
        super().basic_cancel(consumer_tag)
        self._receivers.pop(queue, None)
        self._polled.discard(queue)
        if self._holder is not None:
            self._holder.cancel(queue)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, *a: Any, **k: Any) -> None:
        self.qos.prefetch_count = prefetch_count
        if self._holder is not None:
            self._holder.limit = prefetch_count

    def basic_ack(self, delivery_tag: Any, multiple: bool = False) -> None:  # noqa: FBT001, FBT002
        if isinstance(delivery_tag, Held):
            self.holder.end(delivery_tag, End.FINISHED)
        elif delivery_tag in self.qos._delivered:
            super().basic_ack(delivery_tag)

    def basic_reject(self, delivery_tag: Any, requeue: bool = False) -> None:  # noqa: FBT001, FBT002
        if isinstance(held := delivery_tag, Held):
            back = End.DIED if held.has_begun and not held.was_refused else End.RETURNED
            self.holder.end(held, back if requeue else End.REJECTED)
        elif delivery_tag in self.qos._delivered:
            super().basic_reject(delivery_tag, requeue)

    def _get(self, queue: str, timeout: float | None = None) -> Any:
        """Delete a message and return it. `rpc://` reads its results so."""
        if queues.has_work(self.using, [queue]):
            with transaction.atomic(self.using):
                replication_of(connections[self.using]).transaction.take_lock()
                payload = queues.pop(self.using, queue)
            if payload is not None:
                return loads(payload)
        raise Empty

    def deliver(self) -> bool:
        """Run the tasks that may begin, and deliver one message. Return whether there was one."""
        if (holder := self._holder) is not None and holder.gate is not None:
            holder.gate.open()
        while holder is not None and holder.arrived:
            held = holder.arrived.popleft()
            if (receive := self._receivers.get(held.queue)) is None:
                holder.end(held, End.RETURNED)
            elif not held.end:
                self._decode(holder, held, receive)
                return True
        return False

    def _decode(self, holder: Holder, held: Held, receive: Callable[[Any], None]) -> None:
        """Pass a message to its consumer, without letting it stop each worker in turn."""
        try:
            receive(loads(held.payload) | {"held": held})
        except BaseException as error:
            if holder.gate is None:
                raise
            held.reason = repr(error)
            if not isinstance(error, Exception):
                holder.end(held, End.DIED)
                raise
            holder.end(held, End.REJECTED)
        holder.note_decoded(held)

    def poll(self) -> bool:
        """Deliver one notice or unheld message, and return whether there was one."""
        for queue, receive in list(self._receivers.items()):
            try:
                message = self._get(queue) if queue in self._polled else self._next_notice(queue)
            except Empty:
                continue
            receive(message)
            return True
        return False

    def _next_notice(self, queue: str) -> Any:
        if queue not in self.connection.inboxes:
            raise Empty
        listener, inbox = self.connection.inboxes[queue]
        with suppress(Error):  # The machine is replacing its database, say. The rows can wait.
            while not inbox and (rows := listener.read()):
                inbox.extend(row[2] for row in rows if queue in self._lookup(*row[:2]))
        if not inbox:
            raise Empty
        return loads(inbox.popleft())

    def close(self) -> None:
        """Give back the messages whose tasks do not run."""
        super().close()
        if (holder := self._holder) is not None:
            holder.close()
            if holder.gate is None:  # A worker waits when it exits.
                holder.join(LAST_WRITE_S)


class Transport(virtual.Transport):
    """A connection to the broker. It has no connection of its own to the database."""

    Channel = Channel
    driver_type = driver_name = SCHEME
    connection_errors = channel_errors = ()  # type: ignore[assignment]
    can_parse_url = True  # kombu would put an alias into lower case.
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset({"direct", "topic", "fanout"})
    )

    def __init__(self, client: Any, **kwargs: Any) -> None:
        super().__init__(client, **kwargs)
        self.using = str(broker_alias(client.hostname) or broker_alias(PREFIX))
        self.private: set[str] = set()
        self.inboxes: dict[str, tuple[notices.Listener, deque[str]]] = {}
        self._sockets: tuple[socket.socket, socket.socket] | None = None
        self._unregister: Callable[[], None] = lambda: None

    def driver_version(self) -> str:
        return __version__

    def as_uri(self, uri: str, *args: Any, **kwargs: Any) -> str:
        return uri

    def establish_connection(self) -> Any:
        if self.using not in replicated_aliases():
            raise ImproperlyConfigured(" ".join(not_replicated(self.using)))
        return super().establish_connection()

    def close_connection(self, connection: Any) -> None:
        self._unregister()
        super().close_connection(connection)
        for each in self._sockets or ():
            each.close()
        self._sockets = None

    def waker(self) -> Callable[[], None]:
        """Return the function by which a holder's thread wakes the thread that consumes."""
        sending = self._pair()[1]

        def wake() -> None:
            with suppress(OSError):  # It is full, or closed.
                sending.send(b".")

        return wake

    def _pair(self) -> tuple[socket.socket, socket.socket]:
        if self._sockets is None:
            self._sockets = socket.socketpair()
            for each in self._sockets:
                each.setblocking(False)  # noqa: FBT003
        return self._sockets

    def _await_wake_up(self, timeout_s: float) -> None:
        """Wait on the socket itself: `select()` fails for file descriptors from 1,024 on."""
        receiving = self._pair()[0]
        receiving.settimeout(timeout_s)
        with suppress(BlockingIOError, TimeoutError):
            receiving.recv(4096)

    @outside_event_loop
    def drain_events(self, connection: Any, timeout: float | None = None, **_: Any) -> None:
        """Deliver one message, or raise `TimeoutError`."""
        deadline = time.monotonic() + (float("inf") if timeout is None else timeout)
        while not any(each.poll() or each.deliver() for each in list(self.channels)):
            if (left_s := deadline - time.monotonic()) <= 0:
                raise TimeoutError
            self._await_wake_up(min(left_s, POLL_S))

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Have the loop of a worker deliver messages."""

        def deliver() -> None:
            # Return to the loop after each message. With --autoscale each one may fork a process,
            # which Celery kills unless the loop reads its first message within four seconds.
            self._await_wake_up(0)
            for channel in list(self.channels):
                if channel.deliver():
                    wake()

        def poll() -> None:
            for channel in list(self.channels):
                while channel.poll():
                    pass

        def unregister() -> None:
            self._unregister = lambda: None
            timer.cancel()
            loop.remove(receiving)

        wake = self.waker()
        receiving, timer = self._pair()[0], loop.call_repeatedly(LISTEN_S, poll)
        loop.add_reader(receiving, deliver)
        self._unregister = unregister
