"""The channel layer. The sender and the receivers are in the same process."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import wraps

from channels.layers import get_channel_layer

from benchmarks.sweep.case import REDIS, case, timed

GROUP = "room"
CONNECTIONS_MAX = 50
"""Concurrent calls stay within the limit of redis-py's connection pool."""
_runner = asyncio.Runner()
"""Keeps one event loop, as a server does. channels_redis connects again for each loop."""


def channels_case(title: str, size: int):
    """Register a coroutine function, which takes an empty layer and a size, as a case."""

    def register(function: Callable[..., Awaitable[object]]):
        @case("Channels", title, size=size, baseline=REDIS)
        @wraps(function)
        def run(size):
            layer = get_channel_layer()
            _runner.run(layer.flush())
            return _runner.run(function(layer, size))

        return run

    return register


def message(number: int) -> dict[str, object]:
    return {"type": "chat.message", "number": number, "text": "x" * 100}


async def exchange(layer, channel: str, count: int) -> list[object]:
    received = []
    with timed():
        for number in range(count):
            await layer.send(channel, message(number))
            received.append(await layer.receive(channel))
    return received


async def join(layer, count: int) -> list[str]:
    channels = [await layer.new_channel() for _ in range(count)]
    for start in range(0, count, CONNECTIONS_MAX):
        batch = channels[start : start + CONNECTIONS_MAX]
        await asyncio.gather(*(layer.group_add(GROUP, channel) for channel in batch))
    return channels


async def broadcast(layer, channels: list[str], count: int) -> list[object]:
    received = []
    with timed():
        for number in range(count):
            await layer.group_send(GROUP, message(number))
            received += await asyncio.gather(*map(layer.receive, channels))
    return received


@channels_case("Sending and receiving {size} messages", 10)
async def send(layer, size):
    return await exchange(layer, await layer.new_channel(), size)


@channels_case("Sending and receiving {size} messages on a worker's channel", 5)
async def send_to_worker(layer, size):
    return await exchange(layer, "thumbnails", size)


@channels_case("{size} calls of `group_add()`", 20)
async def group_add(layer, size):
    channels = [await layer.new_channel() for _ in range(size)]
    with timed():
        for channel in channels:
            await layer.group_add(GROUP, channel)
    await layer.group_send(GROUP, message(0))
    return await asyncio.gather(*map(layer.receive, channels))


@channels_case("`group_send()` to {size} receivers", 100)
async def large_group(layer, size):
    return await broadcast(layer, await join(layer, size), 1)


@channels_case("{size} calls of `group_send()` to 10 receivers", 10)
async def group_send(layer, size):
    return await broadcast(layer, await join(layer, 10), size)
