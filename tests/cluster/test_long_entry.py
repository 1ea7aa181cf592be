"""A node that is busy with one entry keeps answering, names the entry, and can be stopped."""

from __future__ import annotations

from contextlib import closing

import pytest
import requests

from raftdjango.entries import Pins, Statement, WriteSet
from raftdjango.exceptions import CommitUncertain
from tests.harness import Cluster
from tests.node.nodes import command
from tests.waiting import wait_until

ENDLESS = (
    'UPDATE "project_item" SET "name" = \'FROM "a secret"\' WHERE "value" < '
    "(WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n)"
)


def test_an_entry_that_never_ends(tmp_path):
    with Cluster(tmp_path, size=1, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.start_and_migrate()
        cluster.worker("n1").call("create_item", "one")
        assert cluster.await_status("n1")["long_entry"] is None
        endless = WriteSet(0, (Statement(ENDLESS, (), Pins(bytes(16), "2026-01-01 00:00:00.000")),))
        with closing(cluster.client("n1")) as client, pytest.raises(CommitUncertain):
            client.propose(*command(endless, client=client, expires_in_ms=60_000), timeout_s=1)

        long = wait_until(lambda: cluster.status("n1").get("long_entry"), "the entry's name")
        index = cluster.await_status("n1")["applied_index"] + 1
        assert (long["index"], long["tables"]) == (index, ["project_item"])
        assert f"still applying entry {index} (tables: project_item)" in cluster.log_of("n1")
        shown = cluster.manage("n1", "raftctl", "status").stdout
        assert f"n1 has been applying entry {index} for" in shown
        assert requests.get(f"{cluster.urls['n1']}/raft/v1/health/live", timeout=60).ok
        assert cluster.stop("n1") == 0
