"""A steady load of writes, and the check that every acknowledged write has survived."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from tests.support.harness import Cluster, Worker
from tests.support.waiting import wait_until


class Writers:
    """Application processes that create items until they are stopped."""

    def __init__(self, cluster: Cluster, directory: Path, names: list[str], mark: str = "") -> None:
        """Start a writer on each node in `names`. The writers' item names begin with `mark`."""
        self._stop = directory / "stop-writers"
        self.workers: list[Worker] = [
            cluster.worker(name).begin("write_until", str(self._stop), f"{mark}{name}-{n}")
            for n, name in enumerate(names)
        ]
        self._readers = {name: cluster.worker(name) for name in names}

    def progress(self, more: int = 20) -> None:
        """Wait until `more` additional items are visible on every node that has a writer."""
        before = {name: reader.call("count_items") for name, reader in self._readers.items()}
        for name, reader in self._readers.items():
            wait_until(
                lambda r=reader, n=name: r.call("count_items") >= before[n] + more,
                f"{more} more items on {name}",
            )

    def finish(self) -> tuple[list[str], list[Any]]:
        """Stop the writers. Return the names that were acknowledged, and the failures."""
        self._stop.touch()
        results = [worker.result() for worker in self.workers]
        acknowledged = [name for result in results for name in result["acknowledged"]]
        return acknowledged, [failure for result in results for failure in result["failed"]]


def assert_there_once(cluster: Cluster, acknowledged: list[str]) -> None:
    """Assert that every node has every acknowledged item. Unique names rule out duplicates."""
    assert acknowledged
    cluster.assert_equal()
    for name in cluster.names:
        assert set(acknowledged) <= set(cluster.worker(name).call("items"))
