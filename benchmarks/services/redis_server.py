"""The Redis server with which the services are compared."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from redis import Redis

from tests.support.harness import Server, free_ports
from tests.support.needs import find
from tests.support.waiting import wait_until


@contextmanager
def running_redis(directory: Path, *options: str) -> Iterator[int]:
    """Run Redis on loopback, print its version, and yield its port. Snapshots are disabled."""
    (port,) = free_ports(1)
    command = [find("redis-server"), "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    log = directory / f"redis-{port}.log"
    with closing(Server([*command, *options], port=port, log=log, cwd=directory)) as server:
        server.start()
        with Redis("127.0.0.1", port) as client:
            print("Redis", client.info()["redis_version"], *options, end="\n\n")
        yield port


@contextmanager
def running_replicated_redis(directory: Path) -> Iterator[int]:
    """Run a primary and two replicas that sync every write, and yield the primary's port."""
    with ExitStack() as stack:

        def start(name: str, *options: str) -> int:
            (directory / name).mkdir()
            durable = ("--appendonly", "yes", "--appendfsync", "always")
            return stack.enter_context(running_redis(directory / name, *durable, *options))

        port = start("redis-primary", "--repl-diskless-sync-delay", "0")
        for name in ("redis-replica-1", "redis-replica-2"):
            start(name, "--replicaof", "127.0.0.1", str(port))
        with Redis("127.0.0.1", port) as client:
            client.set("ready", 1)
            wait_until(lambda: client.wait(2, 100) == 2, "the replicas of Redis to catch up")
        yield port
