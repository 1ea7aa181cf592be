"""Helpers for the tests of the channel layer."""

from __future__ import annotations

import asyncio
import functools

from tests.support.waiting import TIMEOUT_S


def in_event_loop(test):
    """Run an async test in a plain event loop, as an ASGI server would."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        asyncio.run(asyncio.wait_for(test(*args, **kwargs), TIMEOUT_S))

    return run


def numbered(number):
    return {"type": "test", "number": number}


async def drain(layer, channel, sender=None):
    """Send an end marker to the channel, and return the numbers of the messages before it."""
    await (sender or layer).send(channel, {"type": "end"})
    numbers = []
    while (message := await layer.receive(channel))["type"] != "end":
        numbers.append(message["number"])
    return numbers
