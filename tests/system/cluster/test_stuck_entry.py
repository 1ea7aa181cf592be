"""Application processes, `raftctl` and signals work with a raftnode that is stuck on an entry.

`tests/raftdjango/node/raft/stuck/test_rejection.py` tests how members agree to reject the entry.
"""

from __future__ import annotations

import json
import re
from contextlib import closing, contextmanager

import pytest
import requests

from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.entries import Pins, Statement, WriteSet
from tests.support.harness import Cluster
from tests.support.harness.worker import WorkerError
from tests.support.node.nodes import command
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.cluster.endless_statement import ENDLESS


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    directory = tmp_path_factory.mktemp("stuck")
    settings = "tests.system.cluster.settings.stuck"
    with Cluster(directory, 1, django_settings=settings, COMMIT_TIMEOUT_S=TIMEOUT_S) as cluster:
        cluster.start_and_migrate()
        yield cluster
        cluster.assert_quiet_logs()


@contextmanager
def reverse_does(cluster, what):
    """Make SQL's `REVERSE()` raise an error ("fail") or crash ("die") in the raftnode."""
    (file := cluster.directory / "n1" / what).touch()
    try:
        yield
    finally:
        file.unlink()


def test_a_write_that_the_node_cannot_apply_is_an_error_for_its_caller(shared):
    worker = shared.worker("n1")
    with reverse_does(shared, "fail"):
        error = worker.call("make_table", "first")
    assert "Nothing was written because no node could apply this write" in error
    assert not worker.call("has_table", "first")
    assert worker.call("make_table", "first") == ""


@pytest.mark.slow
def test_node_stuck_on_an_endless_entry_responds_stops_and_can_reject_it(shared):
    worker = shared.worker("n1")
    worker.call("create_item", "before")
    status = shared.await_ready("n1")
    assert status["long_entry"] is None
    endless = WriteSet(0, (Statement(ENDLESS, (), Pins(bytes(16), "2026-01-01 00:00:00.000")),))
    with closing(shared.client("n1")) as client, pytest.raises(CommitUncertain):
        client.propose(*command(endless, client=client, expires_in_ms=600_000), timeout_s=1)

    long = wait_until(lambda: shared.status("n1").get("long_entry"), "the entry's name")
    index = shared.await_status("n1")["applied_index"] + 1
    assert (long["index"], long["tables"]) == (index, ["project_item"])
    logged = f"still applying entry {index} (tables: project_item)"
    wait_until(lambda: logged in shared.log_of("n1"), "the entry's name in the log")
    shown = shared.manage("n1", "raftctl", "status", "--timeout=60").stdout
    assert f"n1 has been applying entry {index} for" in shown
    assert "manage.py raftctl reject" in shown
    assert requests.get(f"{shared.urls['n1']}/raft/v1/health/live", timeout=TIMEOUT_S).ok

    asked = shared.manage("n1", "raftctl", "reject", "--timeout=60")
    assert (
        f"Entry {index} (tables: project_item):\n  n1 is still applying the entry" in asked.stdout
    )
    assert "Nothing was changed" in asked.stderr
    failed = shared.manage("n1", "raftctl", "reject", "--lost", "n1", "--yes", "--timeout=60")
    assert (failed.returncode, "n1 is still responding" in failed.stderr) == (1, True)

    assert shared.stop("n1") == 0
    shared.start()
    wait_until(lambda: shared.status("n1").get("stuck_entry"), "n1 to be stuck again")
    done = json.loads(shared.raftctl("n1", "reject", str(index), "--yes", "--json"))
    assert done["rejected"]["index"] == index
    worker.call("create_item", "behind")
    assert worker.call("items", "be").keys() == {"before", "behind"}


def test_errors_raised_in_the_application_do_not_reach_the_nodes(shared):
    worker = shared.worker("n1")
    rejected = shared.await_ready("n1")["rejected_entries"]
    worker.call(
        "execute",
        "CREATE TABLE text (id integer PRIMARY KEY, body)",
        "INSERT INTO text VALUES (1, 'never indexed')",
        "CREATE VIRTUAL TABLE found USING fts5 (body, content='')",
        "CREATE TRIGGER gone AFTER DELETE ON text BEGIN"
        " INSERT INTO found (found, rowid, body) VALUES ('delete', OLD.id, OLD.body); END",
    )
    with pytest.raises(WorkerError, match="malformed"):
        worker.call("execute", 'DELETE FROM "text" WHERE "text"."id" = 1')
    with pytest.raises(WorkerError, match="Expression tree is too large"):
        worker.call("update_by_a_deep_condition")
    worker.call("create_item", "goes on")
    assert shared.await_ready("n1")["rejected_entries"] == rejected


def test_an_entry_that_kills_the_raftnode_can_be_rejected(shared):
    with reverse_does(shared, "die"):
        worker = shared.worker("n1").begin("make_table", "deadly")
        for _ in range(4):
            assert shared.nodes["n1"].wait(TIMEOUT_S) == 9
            shared.start()
        error = wait_until(
            lambda: (shared.status("n1").get("stuck_entry") or {}).get("error"), "n1 to give up"
        )
        assert "has crashed 3 times in a row" in error
        said = shared.raftctl("n1", "reject", "--yes")
        assert "restarted since they received the entry: n1." in said
        assert re.search(r"Entry \d+ was rejected", said)
        worker.result()
    worker.call("create_item", "after")
    assert not worker.call("has_table", "deadly")
