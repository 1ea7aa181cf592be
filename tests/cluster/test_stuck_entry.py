"""An entry that no node can apply is rejected by all of them alike, and the cluster goes on."""

from __future__ import annotations

import json
from contextlib import closing

import pytest

from raftdjango.entries import Pins, Statement, WriteSet
from raftdjango.exceptions import CommitUncertain
from tests.cluster.test_long_entry import ENDLESS
from tests.harness import Cluster
from tests.harness.worker import WorkerError
from tests.node.nodes import command
from tests.waiting import wait_until


def new_cluster(folder, size=3):
    settings = "tests.cluster.project.stuck"
    return Cluster(folder, size, django_settings=settings, COMMIT_TIMEOUT_S=90)


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with new_cluster(tmp_path_factory.mktemp("stuck")) as cluster:
        cluster.start_and_migrate()
        wait_until(
            lambda: all(cluster.status(n).get("level", 0) >= 8 for n in cluster.names), "level"
        )
        yield cluster
        cluster.assert_quiet_logs()


def behave(cluster, how, *names):
    """Have `REVERSE()` hang, fail or die on these nodes, and work on the others."""
    for name in cluster.names:
        for file in ("hang", "fail", "die"):
            (cluster.folder / name / file).unlink(missing_ok=True)
    for name in names:
        (cluster.folder / name / how).touch()


def stuck_entry(cluster, name, **members):
    def found():
        entry = cluster.status(name).get("stuck_entry")
        return entry if entry and members.items() <= entry["members"].items() else None

    return wait_until(found, f"{name} to report {members}")


def test_writes_that_fail_on_all_nodes_are_errors_for_their_callers(shared):
    first, second, other = (shared.worker(name) for name in shared.names)
    behave(shared, "fail", *shared.names)
    first.begin("make_table", "first")
    second.begin("make_table", "second")
    other.call("create_item", "beside")
    for worker in (first, second):
        assert "Nothing was written, because no node could apply this write" in worker.result()
    behave(shared, "")
    assert not other.call("has_table", "first")
    assert first.call("make_table", "first") == ""
    assert first.call("items", "beside") == {"beside": 0}


def test_an_operator_rejects_an_endless_entry(shared):
    worker = shared.worker("n2")
    worker.call("create_item", "before")
    refused = shared.manage("n1", "raftctl", "reject", "--yes")
    assert (refused.returncode, "not stuck on any entry" in refused.stderr) == (1, True)

    endless = WriteSet(0, (Statement(ENDLESS, (), Pins(bytes(16), "2026-01-01 00:00:00.000")),))
    with closing(shared.client("n1")) as client:
        proposal = command(endless, client=client, expires_in_ms=600_000)
        with pytest.raises(CommitUncertain):
            client.propose(*proposal, timeout_s=0.5)
        worker.begin("create_item", "behind")
        index = stuck_entry(shared, "n3", n1="applying", n2="applying")["index"]
        assert "manage.py raftctl reject" in shared.raftctl("n3", "status")

        asked = shared.manage("n3", "raftctl", "reject")
        assert f"Entry {index} (tables: project_item):\n  n1 is still applying it" in asked.stdout
        assert "Nothing was changed" in asked.stderr
        assert f"Entry {index} is rejected" in shared.raftctl("n3", "reject", str(index), "--yes")
        worker.result()
        assert "an operator rejected it" in client.propose(*proposal, timeout_s=60).verdict.message

    shared.assert_equal()
    shared.kill("n1")
    shared.lose_database("n1")  # The node meets the entry again.
    shared.start("n1")
    shared.await_ready("n1")
    assert shared.worker("n1").call("items", "be").keys() >= {"before", "behind"}


def test_an_entry_that_a_member_has_applied_is_not_rejected(shared):
    behave(shared, "fail", "n1", "n2")
    assert shared.worker("n3").call("make_table", "applied") == ""
    stuck_entry(shared, "n1", n2="failed", n3="applied")
    refused = shared.manage("n1", "raftctl", "reject", "--yes")
    assert (refused.returncode, "cannot be rejected: n3 applied it" in refused.stderr) == (1, True)
    for name in ("n1", "n2"):
        shared.raftctl(name, "resync", "--yes")
    behave(shared, "")


def test_mistakes_that_the_worker_meets_first_do_not_reach_the_nodes(shared):
    worker = shared.worker("n1")
    rejected = shared.await_status("n1")["rejected_entries"]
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
        worker.call("update_by_a_deep_condition", 1500)
    worker.call("create_item", "goes on")
    assert shared.await_ready("n1")["rejected_entries"] == rejected


def test_a_lost_member_is_left_out_only_if_the_operator_says_so(tmp_path):
    with new_cluster(tmp_path) as cluster:
        cluster.start_and_migrate()
        cluster.kill("n3")
        behave(cluster, "fail", "n1", "n2")
        worker = cluster.worker("n1").begin("make_table", "stuck")
        stuck_entry(cluster, "n1", n2="failed", n3="silent")
        refused = cluster.manage("n1", "raftctl", "reject", "--yes")
        assert "n3 does not answer, and may have applied it" in refused.stderr
        done = json.loads(cluster.raftctl("n1", "reject", "--lost", "n3", "--yes", "--json"))
        assert "MemoryError" in done["rejected"]["error"]
        worker.result()
        worker.call("create_item", "after")
        assert not worker.call("has_table", "stuck")
        wait_until(lambda: len(cluster.await_status("n1")["members"]) == 2, "n3 to be removed")
        cluster.assert_equal("n1", "n2")


def test_an_entry_that_kills_the_raftnode_can_be_rejected(tmp_path):
    with new_cluster(tmp_path, size=1) as cluster:
        cluster.start_and_migrate()
        behave(cluster, "die", "n1")
        worker = cluster.worker("n1").begin("make_table", "deadly")
        for _ in range(4):
            assert cluster.nodes["n1"].wait(60) == 9
            cluster.start()
        assert "has died 3 times in a row" in stuck_entry(cluster, "n1", n1="failed")["error"]
        assert "Restarted since the entry came: n1." in cluster.raftctl("n1", "reject", "--yes")
        worker.result()
        worker.call("create_item", "after")
        assert not worker.call("has_table", "deadly")
