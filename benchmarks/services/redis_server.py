"""The Redis server with which the services are compared."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from redis import Redis

from tests.support.harness import Server, free_ports
from tests.support.needs import find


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
