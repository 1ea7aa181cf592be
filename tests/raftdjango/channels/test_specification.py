"""The layer follows the Channels specification. Each test also runs on channels_redis."""

from __future__ import annotations

import asyncio
import uuid

import pytest
from channels.exceptions import ChannelFull
from channels_redis.core import RedisChannelLayer

from tests.raftdjango.channels.support import drain, numbered
from tests.support.harness import Server, free_ports
from tests.support.needs import find
from tests.support.waiting import TIMEOUT_S


@pytest.fixture(scope="module")
def redis_port(tmp_path_factory):
    directory = tmp_path_factory.mktemp("redis")
    (port,) = free_ports(1)
    command = [find("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    server = Server(command, port=port, log=directory / "log", cwd=directory)
    try:
        server.start()
        yield port
    finally:
        server.close()


@pytest.fixture(
    params=["raftdjango", pytest.param("redis", marks=pytest.mark.needs("redis-server"))]
)
def run(request, new_layer):
    """Return a function that runs a scenario with two layers, which stand for two processes."""
    is_redis = request.param == "redis"
    hosts = [("127.0.0.1", request.getfixturevalue("redis_port"))] if is_redis else []

    async def main(scenario, options):
        if not is_redis:
            return await scenario(new_layer(**options), new_layer(**options))
        prefix = uuid.uuid4().hex
        layers = [RedisChannelLayer(hosts, prefix, **options) for _ in range(2)]
        try:
            return await scenario(*layers)
        finally:
            for layer in layers:
                await layer.close_pools()

    return lambda scenario, **options: asyncio.run(
        asyncio.wait_for(main(scenario, options), TIMEOUT_S)
    )


def test_messages_keep_their_values_and_order(run):
    async def scenario(here, there):
        message = {"type": "a", "values": [b"\0", "é", 2**63 - 1, 0.5, True, None, {"k": []}]}
        large = {"type": "a", "text": "x" * 1_000_000}
        for channel in (await here.new_channel(), "normal"):
            for sent in (message, large):
                await there.send(channel, sent)
                assert await here.receive(channel) == sent
            for number in range(5):
                await (here if number % 2 else there).send(channel, numbered(number))
            assert await drain(here, channel) == [0, 1, 2, 3, 4]

    run(scenario)


def test_a_group_reaches_exactly_its_current_members(run):
    async def scenario(here, there):
        first, second = await here.new_channel(), await there.new_channel()
        await there.group_send("room", numbered(0))
        await here.group_add("room", first)
        await here.group_add("room", first)
        await there.group_send("room", numbered(1))
        await there.group_add("room", second)
        await here.group_send("room", numbered(2))
        await here.group_send("other", numbered(-1))
        await here.group_discard("room", first)
        await here.group_discard("unknown", first)
        await here.group_send("room", numbered(3))
        assert await drain(here, first) == [1, 2]
        assert await drain(there, second) == [2, 3]

    run(scenario)


@pytest.mark.parametrize("is_normal", [False, True], ids=["specific", "normal"])
def test_another_process_can_change_a_channels_groups(run, is_normal):
    async def scenario(here, there):
        channel = "normal" if is_normal else await here.new_channel()
        await there.group_add("room", channel)
        await there.group_add("room", channel)
        await there.group_send("room", numbered(1))
        await there.group_discard("room", channel)
        await there.group_send("room", numbered(2))
        await here.group_add("room", channel)
        await there.group_send("room", numbered(3))
        assert await drain(here, channel) == [1, 3]

    run(scenario)


def test_competing_receivers_get_each_message_of_a_normal_channel_once(run):
    async def scenario(here, there):
        async def take(layer):
            return [(await layer.receive("jobs"))["number"] for _ in range(5)]

        for number in range(10):
            await here.send("jobs", numbered(number))
        if isinstance(here, RedisChannelLayer):
            # Concurrent receivers can get duplicates from channels_redis, so they take turns.
            first = await take(here)
            await here.wait_received()
            second = await take(there)
        else:
            first, second = await asyncio.gather(take(here), take(there))
        assert sorted(first + second) == list(range(10))
        assert (first, second) == (sorted(first), sorted(second))

    run(scenario)


def test_send_raises_for_a_full_channel_but_group_send_does_not(run):
    async def scenario(here, there):
        for channel, capacity in [(await here.new_channel(), 2), ("normal", 2), ("big.one", 3)]:
            await here.group_add("room", channel)
            for number in range(capacity):
                await here.send(channel, numbered(number))
            with pytest.raises(ChannelFull):
                await here.send(channel, numbered(-1))
            await here.group_send("room", numbered(-2))
            await here.group_discard("room", channel)
            for number in range(capacity):
                assert await here.receive(channel) == numbered(number)
            assert await drain(here, channel) == []

    run(scenario, capacity=2, channel_capacity={"big.*": 3})


def test_flush_discards_messages_and_groups(run):
    async def scenario(here, there):
        channels = [await here.new_channel(), "normal"]
        for channel in channels:
            await here.group_add("room", channel)
            await here.send(channel, numbered(1))
        await there.flush()
        await there.group_send("room", numbered(2))
        for channel in channels:
            assert await drain(here, channel) == []

    run(scenario)


def test_invalid_names_are_rejected(run):
    async def scenario(here, there):
        for name in ("with space", "a!b!c", "x" * 100, ""):
            with pytest.raises(TypeError, match="Channel name"):
                await here.send(name, numbered(1))
            with pytest.raises(TypeError, match="Group name"):
                await here.group_send(name, numbered(1))

    run(scenario)
