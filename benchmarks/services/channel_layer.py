"""Compare the channel layer with channels_redis on loopback.

One process calls `group_send()`, and the listeners are in a process on another machine of a cluster
of three. Latency is the time until the last listener has a message. Redis saves nothing to disk.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import tempfile
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib.metadata import version
from pathlib import Path
from statistics import median

from benchmarks.common.systems import SETTINGS
from benchmarks.common.tables import figure, markdown
from benchmarks.common.timing import add_seconds_option, repeat_for
from benchmarks.services.redis_server import running_redis
from tests.support.harness import Cluster, Worker

CAPACITY = 1_000_000
COLUMNS = [
    "Layer",
    "Listeners",
    "Median latency (ms)",
    "Messages per second, 1 sender",
    "Messages per second, 50 concurrent senders",
]
_runner = asyncio.Runner()
_layer = None
_channels: list[str] = []


# These functions run in the application processes.


def use_layer(redis_port: int | None) -> None:
    from channels_redis.core import RedisChannelLayer

    from raftdjango.channels import ChannelLayer

    global _layer
    if redis_port:
        _layer = RedisChannelLayer([("127.0.0.1", redis_port)], capacity=CAPACITY, expiry=600)
    else:
        _layer = ChannelLayer(capacity=CAPACITY, expiry=600)


def join(group: str, listeners: int) -> None:
    async def join_all() -> None:
        _channels[:] = [await _layer.new_channel() for _ in range(listeners)]
        for start in range(0, listeners, 50):
            chunk = _channels[start : start + 50]
            await asyncio.gather(*(_layer.group_add(group, channel) for channel in chunk))

    _runner.run(join_all())


def listen(count: int) -> list[tuple[float, float]]:
    """Return when each message was sent, and when the last listener received it."""
    received_at: dict[float, float] = {}

    async def receive(channel: str) -> None:
        for _ in range(count):
            message = await _layer.receive(channel)
            received_at[message["sent_at"]] = time.monotonic()

    async def receive_all() -> None:
        await asyncio.gather(*map(receive, _channels))

    _runner.run(receive_all())
    return sorted(received_at.items())


def send(group: str, count: int, senders: int, pause_s: float) -> None:
    remaining = iter(range(count))

    async def send_some() -> None:
        for _ in remaining:
            await asyncio.sleep(pause_s)
            message = {"type": "message", "sent_at": time.monotonic(), "text": "x" * 100}
            await _layer.group_send(group, message)

    async def send_all() -> None:
        await asyncio.gather(*(send_some() for _ in range(senders)))

    _runner.run(send_all())


# These functions run in the main process.


def measure(sender: Worker, receiver: Worker, listeners: int, seconds: float) -> list[str]:
    """Return the median latency, and the rates with one sender and with many."""

    def exchange(count: int, senders: int, pause_s: float = 0) -> list[list[float]]:
        with ThreadPoolExecutor(1) as executor:
            times = executor.submit(receiver.call, "listen", count)
            sender.call("send", group, count, senders, pause_s)
            return times.result()

    group = uuid.uuid4().hex
    receiver.call("join", group, listeners)
    exchange(2, 1)  # Open the connections.
    # The pause lets every listener receive a message before the next message is sent.
    pause_s = 0.023 if listeners == 1 else 0.2
    batches = repeat_for(seconds, partial(exchange, 5, 1, pause_s))
    cells = [figure(median(1000 * (end - start) for batch in batches for start, end in batch))]
    # Sending nonstop would build a backlog that many listeners need minutes to receive.
    batch_size = 500 if listeners == 1 else 50
    for senders in (1, 50):
        batches = repeat_for(seconds, partial(exchange, batch_size, senders))
        elapsed_s = sum(max(end for _, end in batch) - batch[0][0] for batch in batches)
        cells.append(figure(len(batches) * batch_size / elapsed_s))
    return cells


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--listeners", type=int, nargs="+", default=[1, 1000])
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    print(f"Channels {version('channels')}, channels_redis {version('channels_redis')}")
    rows = []
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-") as directory,
        running_redis(Path(directory)) as port,
        Cluster(Path(directory), django_settings=SETTINGS, COMMIT_TIMEOUT_S=60) as cluster,
    ):
        cluster.start_and_migrate()
        layers = {"`ChannelLayer`": None, "channels_redis": port}
        for listeners, name in itertools.product(options.listeners, layers):
            workers = [cluster.worker(node, BENCH_SCRIPTS=__name__) for node in cluster.followers()]
            for worker in workers:
                worker.call("use_layer", layers[name])
            rows.append([name, f"{listeners:,}", *measure(*workers, listeners, options.seconds)])
            cluster.dismiss_workers()
    print(markdown(COLUMNS, rows))
