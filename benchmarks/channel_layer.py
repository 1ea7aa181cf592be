"""`python -m benchmarks.channel_layer` compares the channel layer with channels_redis on loopback.

One process calls `group_send()`, and the listeners are in a process on another machine of a cluster
of three. Latency is the time until the last listener has a message. Redis saves nothing to disk.

A second table shows how long many synchronous consumers take to connect at once and join two groups.
They are called through ASGI without a web server. To skip the first table's measurements, pass
`--listeners` without a value.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import tempfile
import time
import uuid
from bisect import bisect
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from statistics import median

from benchmarks.systems import SETTINGS
from tests.support.harness import Cluster, Server, Worker, free_ports
from tests.support.needs import which

CAPACITY = 1_000_000
HANDSHAKE_TIMEOUT_S = 5
"""A connection counts as failed if its consumer takes longer than this to accept it."""
ROUNDS = 3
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


def connect(count: int) -> tuple[list[float], float]:
    """Return the time until each consumer has accepted, and the time for all to disconnect."""
    from asgiref.sync import async_to_sync
    from channels.generic.websocket import WebsocketConsumer
    from channels.layers import channel_layers

    class Consumer(WebsocketConsumer):
        groups = ["everyone"]

        def connect(self) -> None:
            async_to_sync(self.channel_layer.group_add)(uuid.uuid4().hex, self.channel_name)
            self.accept()

    async def connect_all() -> tuple[list[float], float]:
        started_at = time.monotonic()
        replies = asyncio.Queue()
        sockets = [asyncio.Queue() for _ in range(count)]
        accepted_s = []
        async with asyncio.TaskGroup() as tasks:
            for socket in sockets:
                socket.put_nowait({"type": "websocket.connect"})
                tasks.create_task(Consumer()({"type": "websocket"}, socket.get, replies.put))
            for _ in sockets:
                assert (await replies.get())["type"] == "websocket.accept"
                accepted_s.append(time.monotonic() - started_at)
            for socket in sockets:
                socket.put_nowait({"type": "websocket.disconnect", "code": 1000})
        return accepted_s, time.monotonic() - started_at - accepted_s[-1]

    channel_layers.set("default", _layer)
    return _runner.run(connect_all())


# These functions run in the main process.


def measure(sender: Worker, receiver: Worker, listeners: int, scale: float) -> list[str]:
    """Return the median and worst latency, and the rates with one sender and with many."""

    def exchange(count: int, senders: int, pause_s: float = 0) -> list[list[float]]:
        count = max(2, int(count * scale))
        with ThreadPoolExecutor(1) as executor:
            times = executor.submit(receiver.call, "listen", count)
            sender.call("send", group, count, senders, pause_s)
            return times.result()

    group = uuid.uuid4().hex
    receiver.call("join", group, listeners)
    exchange(0, 1)  # Open the connections.
    count, pause_s, burst = (100, 0.023, 1500) if listeners == 1 else (15, 0.2, 30)
    latencies_ms = [1000 * (end - start) for start, end in exchange(count, 1, pause_s)]
    cells = [f"{median(latencies_ms):.1f}", f"{max(latencies_ms):.1f}"]
    for senders in (1, 50):
        times = exchange(burst, senders)
        cells.append(f"{len(times) / (max(end for _, end in times) - times[0][0]):,.0f}")
    return cells


def compare_connections(cluster: Cluster, layers: dict[str, int | None], count: int) -> None:
    """Print the number of accepted connections in each round, and the median durations."""
    print(
        f"\n| layer | of {count} connections, accepted within {HANDSHAKE_TIMEOUT_S} s "
        "| all connected (s) | all disconnected (s) |\n|---|---|---|---|"
    )
    for name, port in layers.items():
        worker = cluster.worker(cluster.followers()[0], BENCH_SCRIPTS="benchmarks.channel_layer")
        worker.call("use_layer", port)
        rounds = [worker.call("connect", count) for _ in range(ROUNDS)]
        accepted = ", ".join(str(bisect(times, HANDSHAKE_TIMEOUT_S)) for times, _ in rounds)
        connect_s = median(times[-1] for times, _ in rounds)
        disconnect_s = median(seconds for _, seconds in rounds)
        print(f"| {name} | {accepted} | {connect_s:.2f} | {disconnect_s:.2f} |", flush=True)
        cluster.dismiss_workers()


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.channel_layer", description=__doc__)
    parser.add_argument("--listeners", type=int, nargs="*", default=[1, 1000])
    parser.add_argument("--consumers", type=int, default=200, help="how many connect at once")
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the message counts")
    options = parser.parse_args()
    program = which("redis-server") or parser.error("Install redis-server first.")
    (port,) = free_ports(1)
    command = [program, "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-") as directory,
        Cluster(Path(directory), django_settings=SETTINGS, COMMIT_TIMEOUT_S=60) as cluster,
        closing(Server(command, port=port, log=Path(directory, "redis.log"))) as redis,
    ):
        redis.start()
        cluster.start_and_migrate()
        print(
            "| layer | listeners | median latency (ms) | worst latency (ms) "
            "| messages/s, 1 sender | messages/s, 50 senders |\n|---|---|---|---|---|---|"
        )
        layers = {"raftdjango": None, "channels_redis": port}
        for listeners, name in itertools.product(options.listeners, layers):
            workers = [
                cluster.worker(node, BENCH_SCRIPTS="benchmarks.channel_layer")
                for node in cluster.followers()
            ]
            for worker in workers:
                worker.call("use_layer", layers[name])
            cells = measure(*workers, listeners, options.scale)
            print(f"| {name} | {listeners:,} | {' | '.join(cells)} |", flush=True)
            cluster.dismiss_workers()
        compare_connections(cluster, layers, options.consumers)


if __name__ == "__main__":
    main()
