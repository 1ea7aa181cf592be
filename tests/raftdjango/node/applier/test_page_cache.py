"""The applier does not keep the pages of earlier entries in memory."""

from __future__ import annotations

from raftdjango.node.applier import engine
from tests.raftdjango.node.applier.replica import Replica, sql


def test_page_cache_is_released_at_intervals(tmp_path, monkeypatch):
    node = Replica("CREATE TABLE t (id integer PRIMARY KEY)", path=tmp_path / "db")
    statements = []
    node.connection.set_trace_callback(statements.append)
    for interval_s in (3600, 0, 3600):
        monkeypatch.setattr(engine, "CACHE_RELEASE_INTERVAL_S", interval_s)
        node.apply(sql("INSERT INTO t VALUES (NULL)"))
    assert statements.count("PRAGMA shrink_memory") == 1
