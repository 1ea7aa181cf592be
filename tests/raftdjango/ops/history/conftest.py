from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from raftdjango.ops.history import window
from tests.raftdjango.ops.archives import Shop


@pytest.fixture(autouse=True)
def no_local_databases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Ignore the test databases, which have tables but are not archived."""
    monkeypatch.setattr(window, "has_tables", lambda alias: False)


@pytest.fixture
def other(shop: Shop, tmp_path) -> Iterator[Shop]:
    """A second database of the shop, in the same archive."""
    with closing(Shop(tmp_path, "other", group="other", cluster_id=b"\x07" * 16)) as other:
        yield other
