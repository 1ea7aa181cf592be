"""Helpers that corrupt a node's database and observe how the node heals."""

from __future__ import annotations

from pathlib import Path

from tests.support.harness import disk_faults
from tests.support.waiting import wait_until


def await_healing(cluster, name: str) -> str:
    """Wait until a node has healed and is ready. Return the `healed` field of its status."""
    wait_until(lambda: "healed itself from a snapshot" in cluster.log_of(name), f"{name} to heal")
    return cluster.await_ready(name)["healed"]


def kept_files(healed: str) -> list[Path]:
    paths = healed.partition(" were moved to ")[2].removesuffix(".")
    return [Path(path) for path in paths.split(" and ")]


def overwrite_the_header(database: Path) -> None:
    disk_faults.overwrite_page(database, 1, bytes(100))
