"""Implements the Channels API, and decides how each call relates to the caller's transaction.

Database work normally runs in the threads of `endpoint.py`, which have their own connections. Two
kinds of caller need different treatment. Both reach the layer through `async_to_sync()`:

* **Code inside `atomic()` on the layer's database** may hold the write lock, for which the writer
  would have to wait. Writing on the caller's connection is not an option either, because ids would
  not be in commit order. The write is therefore deferred until the transaction commits.
* **A `TestCase`** never commits, so no other connection can write or see its rows. All work runs on
  the test's connection instead.
"""

from __future__ import annotations

import asyncio
import math
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from typing import TYPE_CHECKING, Any, TypeVar

import msgpack  # type: ignore[import-untyped]
from asgiref.sync import AsyncToSync, async_to_sync, sync_to_async
from channels.exceptions import ChannelFull, MessageTooLarge
from channels.layers import BaseChannelLayer
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, connections, transaction

from raftdjango.backends.sqlite3 import forking
from raftdjango.channels.endpoint import Endpoint, Read
from raftdjango.channels.table import Kind, MessageTable, Operation
from raftdjango.shards.current import current_shard_or_none
from raftdjango.transaction.positions import other_databases, used_databases
from raftdjango.transaction.yielding import yield_before_waiting

if TYPE_CHECKING:
    import re
    from collections.abc import Callable

    from raftdjango.channels.batching import BatchThread

T = TypeVar("T")

MESSAGE_BYTES_MAX = 3 * 1024 * 1024
"""The specification requires support for 1 MB of JSON. As MessagePack, floats can be larger."""


class ChannelLayer(BaseChannelLayer):  # type: ignore[misc]
    """A channel layer that sends messages through a replicated database."""

    extensions = ["groups", "flush"]

    def __init__(
        self,
        *,
        database: str = DEFAULT_DB_ALIAS,
        prefix: str = "asgi",
        expiry: float = 60,
        group_expiry: float = 86400,
        capacity: int = 100,
        channel_capacity: dict[str | re.Pattern[str], int] | None = None,
    ) -> None:
        """Validate the options. This doesn't start a thread or access the database."""
        channel_capacity = channel_capacity or {}
        _require_type("database", database, str)
        _require_type("prefix", prefix, str)
        _require_type("channel_capacity", channel_capacity, dict)
        _require_positive("expiry", expiry)
        _require_positive("group_expiry", group_expiry)
        _require_positive("capacity", capacity)
        for pattern, value in channel_capacity.items():
            _require_positive(f"channel_capacity[{pattern!r}]", value)
        # The threads use a separate object to look up capacities. If they referred to this layer,
        # it could never be garbage collected.
        limits = BaseChannelLayer(expiry, capacity, self.compile_capacities(channel_capacity))
        super().__init__(expiry, capacity, limits.channel_capacity)
        self.database = database
        self.group_expiry = group_expiry
        self._table = MessageTable(database, prefix, expiry, group_expiry, limits.get_capacity)
        self._reset()
        forking.register(self)

    def _reset(self) -> None:
        self._endpoint = Endpoint(self._table)
        # Channels discards its layers without closing them when the settings are overridden.
        weakref.finalize(self, self._endpoint.close).atexit = False

    def after_fork(self) -> None:
        """Give a forked child its own channels and threads."""
        self._reset()

    # -- Channels -------------------------------------------------------------------------------

    async def new_channel(self, prefix: str = "specific") -> str:
        """Return the name of a new channel on which only this process can receive."""
        endpoint = self._endpoint
        channel = f"{prefix}.{endpoint.id}!{endpoint.catch_ups.new_channel_suffix()}"
        self.require_valid_channel_name(channel)
        if not endpoint.has_position:
            await self._run(endpoint.reader, Read.LOCAL)  # This reports configuration errors.
        if not await self._is_in_test_case():
            endpoint.listen()
        return channel

    async def send(self, channel: str, message: dict[str, Any]) -> None:
        """Send a message to a channel. Raise `ChannelFull` if it is known to be full."""
        self.require_valid_channel_name(channel)
        payload = encode_message(message)
        capacity = self.get_capacity(channel)
        if await self._count_messages(channel) >= capacity:
            raise ChannelFull(
                f"The channel {channel!r} already holds {capacity} messages. Send more slowly, or "
                "increase the layer's capacity."
            )
        kind = Kind.SEND if "!" in channel else Kind.QUEUED
        await self._write(Operation(kind, channel, payload=payload))

    async def _count_messages(self, channel: str) -> int:
        endpoint = self._endpoint
        if endpoint.owns(channel):
            await self._run(endpoint.reader, Read.LOCAL)
            return endpoint.inboxes.count(channel)
        if "!" in channel:
            return 0  # Only the channel's own process knows the number.
        counts: list[int] = []
        await self._run(endpoint.counter, lambda: counts.append(self._table.queue_length(channel)))
        return counts[0]

    async def receive(self, channel: str) -> dict[str, Any]:
        """Wait for the channel's next message. Cancelling this call doesn't lose a message."""
        self.require_valid_channel_name(channel)
        endpoint = self._endpoint
        is_normal = "!" not in channel
        if not is_normal and not endpoint.owns(channel):
            raise ValueError(
                f"The channel {channel!r} belongs to another process or layer. Call new_channel() "
                "in the process that receives the messages."
            )
        while (payload := endpoint.inboxes.pop(channel)) is None:
            with endpoint.inboxes.waiting(channel) as has_message:
                if is_normal:
                    await self._start_claiming(channel)
                if not has_message.done():
                    # The sender may need a write lock that the caller's transaction holds.
                    await in_calling_thread(lambda: bool(yield_before_waiting()))
                await has_message
        return decode_message(payload)

    async def _start_claiming(self, channel: str) -> None:
        endpoint = self._endpoint
        if not endpoint.has_position:
            await self._run(endpoint.reader, Read.LOCAL)  # This reports configuration errors.
        endpoint.normal_channels.add(channel)
        if await self._is_in_test_case():
            await self._run(endpoint.claimer, endpoint.claim)
        else:
            endpoint.listen()
            endpoint.wake_claimer()

    # -- Groups ---------------------------------------------------------------------------------

    async def group_add(self, group: str, channel: str) -> None:
        """Add a channel to a group for `group_expiry` seconds."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        endpoint = self._endpoint
        if endpoint.owns(channel):
            # Apply all earlier rows first, so that this change takes effect in order with them.
            is_local = has_calling_thread() and endpoint.can_join_locally(group, channel)
            await self._run(endpoint.reader, Read.LOCAL if is_local else Read.CONSISTENT)
            endpoint.add_member(group, channel)
        else:
            kind = Kind.GROUP_ADD if "!" in channel else Kind.MEMBERSHIP
            await self._write(Operation(kind, channel, group))

    async def group_discard(self, group: str, channel: str) -> None:
        """Remove a channel from a group if it is a member."""
        self.require_valid_group_name(group)
        self.require_valid_channel_name(channel)
        endpoint = self._endpoint
        if endpoint.owns(channel):
            try:
                await self._run(endpoint.reader, Read.CONSISTENT)
            finally:
                endpoint.inboxes.discard(group, channel)
        else:
            await self._write(Operation(Kind.GROUP_DISCARD, channel, group))

    async def group_send(self, group: str, message: dict[str, Any]) -> None:
        """Send a message to every channel in a group that isn't full."""
        self.require_valid_group_name(group)
        await self._write(Operation(Kind.GROUP_SEND, group=group, payload=encode_message(message)))

    # -- Cleaning up ----------------------------------------------------------------------------

    async def flush(self) -> None:
        """Discard all messages and group memberships of this layer, in every process."""
        await self._write(Operation(Kind.FLUSH))
        if self._endpoint.has_position:
            await self._run(self._endpoint.reader, Read.LOCAL)

    async def close(self) -> None:
        """Stop this process's threads and forget its channels. The layer remains usable."""
        threads = self._endpoint.close()
        self._reset()
        for thread in threads:
            await asyncio.to_thread(thread.join)

    # -- Choosing a thread ----------------------------------------------------------------------

    async def _write(self, operation: Operation) -> None:
        if operation.payload:
            databases = used_databases(other_databases(self.database), current_shard_or_none())
            operation = operation._replace(databases=tuple(databases))
        if not await in_calling_thread(lambda: self._write_in_transaction(operation)):
            future = self._endpoint.writer.submit(operation, len(operation.payload))
            await asyncio.wrap_future(future)

    def _write_in_transaction(self, operation: Operation) -> bool:
        """Handle the write if this thread is inside `atomic()`. Otherwise, return False."""
        endpoint = self._endpoint

        def send_to_channel_layer() -> None:
            if self._has_test_transaction():
                endpoint.writer.handler([operation])
                endpoint.reader.handler([Read.LOCAL])
                endpoint.claim()
            else:
                endpoint.writer.submit(operation, len(operation.payload)).result()

        blocks = self._atomic_blocks()
        if not blocks:
            return False
        if getattr(blocks[-1], "_from_testcase", False):
            send_to_channel_layer()
        else:
            # Log errors instead of raising them, because the transaction has already committed.
            transaction.on_commit(send_to_channel_layer, using=self.database, robust=True)
        return True

    async def _run(self, thread: BatchThread[T], request: T) -> None:
        """Have a request handled by its thread or, in a `TestCase`, by the test's thread."""
        if await self._is_in_test_case():
            await sync_to_async(thread.handler)([request])
        else:
            await asyncio.wrap_future(thread.submit(request))

    async def _is_in_test_case(self) -> bool:
        return await in_calling_thread(self._has_test_transaction)

    def _has_test_transaction(self) -> bool:
        return any(getattr(block, "_from_testcase", False) for block in self._atomic_blocks())

    def _atomic_blocks(self) -> list[transaction.Atomic]:
        return connections[self.database].atomic_blocks if self.database in connections else []


def _require_type(name: str, value: object, expected: type) -> None:
    if not isinstance(value, expected):
        raise ImproperlyConfigured(
            f"The channel layer's option {name} must be a {expected.__name__}, not {value!r}."
        )


def _require_positive(name: str, value: object) -> None:
    if not isinstance(value, int | float) or not 0 < value < math.inf:
        raise ImproperlyConfigured(
            f"The channel layer's option {name} must be a positive number, not {value!r}."
        )


def encode_message(message: dict[str, Any]) -> bytes:
    """Return the encoded message, or raise `TypeError` or `MessageTooLarge`."""
    if not isinstance(message, dict):
        raise TypeError(f"A channel message must be a dict, not {type(message).__name__}.")
    try:
        payload: bytes = msgpack.packb(message)
        # Some values, such as a tuple used as a key, can be encoded but not decoded. The sender
        # should get that error rather than every receiver.
        decode_message(payload)
    except (TypeError, ValueError, OverflowError) as error:
        raise TypeError(
            f"The channel message cannot be serialized: {error}. Use only dicts, lists, strings, "
            "bytes, 64-bit integers, floats, booleans and None."
        ) from error
    if len(payload) > MESSAGE_BYTES_MAX:
        raise MessageTooLarge(
            f"The channel message has {len(payload):,} bytes, but the limit is "
            f"{MESSAGE_BYTES_MAX:,}. Store the data in a model or a file, and send its key instead."
        )
    return payload


def decode_message(payload: bytes) -> dict[str, Any]:
    """Return a new copy of an encoded message."""
    message: dict[str, Any] = msgpack.unpackb(payload, strict_map_key=False)
    return message


def has_calling_thread() -> bool:
    """Return whether the running coroutine was started through `async_to_sync()`."""
    return (
        getattr(AsyncToSync.executors, "current", None) is not None
        or asyncio.get_running_loop() in AsyncToSync.loop_thread_executors
    )


async def in_calling_thread(function: Callable[[], bool]) -> bool:
    """Call a function in the thread that is waiting in `async_to_sync()`, or else return False.

    Without such a thread, `sync_to_async()` would use the thread that all synchronous consumers
    share, and one slow consumer would delay every message.

    asgiref has no documented way to tell whether there is such a thread, so `has_calling_thread()`
    reads two of its undocumented attributes. A system check calls `supports_asgiref()` to verify
    that they work.
    """
    if not has_calling_thread():
        return False
    has_started = False

    def call() -> bool:
        nonlocal has_started
        has_started = True
        return function()

    try:
        return await sync_to_async(call)()
    except RuntimeError:
        if has_started:
            raise
        return False  # This task has outlived the `async_to_sync()` call that created it.


def supports_asgiref() -> bool:
    """Return whether `in_calling_thread()` works with the installed version of asgiref."""

    def is_reachable() -> bool:
        caller = threading.current_thread()
        return async_to_sync(in_calling_thread)(lambda: threading.current_thread() is caller)

    async def probe_asgi_server() -> bool:
        if await in_calling_thread(lambda: True):
            return False  # No thread is waiting for this coroutine.
        return await sync_to_async(is_reachable, thread_sensitive=False)()

    def probe() -> bool:
        return is_reachable() and asyncio.run(probe_asgi_server())

    # Use a new thread and context, because the caller may already be inside an event loop.
    with ThreadPoolExecutor(1) as executor:
        try:
            return executor.submit(Context().run, probe).result()
        except AttributeError:
            return False
