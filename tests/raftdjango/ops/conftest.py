from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.raftdjango.ops.archives import Shop
from tests.raftdjango.ops.restore.local_database import use_database
from tests.support.node.fixtures import cluster, small_logs

__all__ = ["cluster", "small_logs"]


@pytest.fixture
def shop(tmp_path: Path, settings) -> Iterator[Shop]:
    with closing(Shop(tmp_path)) as shop:
        settings.TIME_ZONE = "UTC"
        settings.RAFTDJANGO = {
            "ARCHIVE": shop.directory,
            "DATA_DIR": tmp_path / "raft",
            "NODES": {"n1": "http://127.0.0.1:1", "n2": "http://127.0.0.1:2"},
        }
        yield shop


@pytest.fixture
def on_a_node(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    """Simulate a machine that has the shop's database and whose raftnode is down."""
    use_database(shop.directory.with_name("source"), monkeypatch)
