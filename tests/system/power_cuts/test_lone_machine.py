"""Tests of the data that a machine serves if it is the only one to boot after a power cut."""

import json
import sqlite3
from contextlib import closing

from raftdjango.formats.data_dir import layout
from tests.support.waiting import wait_until
from tests.system.power_cuts.cluster import PowerCluster

ROW_COUNT = 20
WRITE_ROWS = f"""
from django.contrib.auth.models import Group
for number in range({ROW_COUNT}):
    Group.objects.create(name=str(number))
"""
COUNT_ROWS = "from django.contrib.auth.models import Group; print(Group.objects.count())"
COUNT_LOCALLY = f"from raftdjango.consistency import local\nwith local(): {COUNT_ROWS}"
CHECK_HEALTH = """
from django.test import RequestFactory
from raftdjango.middleware import HealthCheckMiddleware
print(HealthCheckMiddleware(print)(RequestFactory().get("/raft/health?fallback")).text)
"""


def run(cluster, code):
    """Run Python code on n1, and return what it prints."""
    process = cluster.manage("n1", "shell", "--no-imports", "-c", code)
    assert process.returncode == 0, process.stderr
    return process.stdout


def health(cluster):
    return json.loads(run(cluster, CHECK_HEALTH))["status"]


def back_up(cluster, path, timeout_s):
    """Make a backup on n1, and return its number of rows and its warning."""
    options = ["--json", f"--timeout={timeout_s}"]
    process = cluster.manage("n1", "raftctl", "backup", str(path), *options)
    assert process.returncode == 0, process.stderr
    warning = json.loads(process.stdout).get("warning", "")
    assert warning in process.stderr
    with closing(sqlite3.connect(path)) as backup:
        return backup.execute("SELECT count(*) FROM auth_group").fetchone()[0], warning


def test_machine_is_unhealthy_until_it_has_reapplied_its_log(cluster, tmp_path):
    backup = tmp_path / "backup.sqlite3"
    cluster.disks["n1"].sync()
    run(cluster, WRITE_ROWS)
    cluster.cut()
    assert health(cluster) == "not_ready"
    _, warning = back_up(cluster, backup, timeout_s=0.1)
    assert "has not reapplied its log yet. Start the raftnode" in warning

    cluster.start("n1")
    wait_until(lambda: cluster.status("n1").get("may_serve_reads"), "n1 to reapply its log")
    assert health(cluster) == "read_only"
    row_count, warning = back_up(cluster, backup, timeout_s=1)
    # Only a majority can tell whether the last entry was committed.
    assert row_count >= ROW_COUNT - 1
    assert "could not catch up with a majority" in warning

    cluster.start("n2")
    cluster.await_ready("n1")
    assert back_up(cluster, backup, timeout_s=60) == (ROW_COUNT, "")

    # After a clean stop, the database is complete without the raftnode.
    assert cluster.stop("n1") == 0
    cluster.cut()
    assert health(cluster) == "read_only"
    assert int(run(cluster, COUNT_LOCALLY)) == ROW_COUNT


def test_first_read_reapplies_the_log_in_a_project_without_nodes(tmp_path):
    with PowerCluster(tmp_path, 1) as cluster:
        cluster.start_and_migrate()
        run(cluster, WRITE_ROWS)
        marker = cluster.data_dir("n1") / "default" / layout.BOOT_MARKER
        previous_boot = marker.read_bytes()
        cluster.cut()
        cluster.nodes_setting["n1"] = {}
        assert int(run(cluster, COUNT_ROWS)) == ROW_COUNT
        assert marker.read_bytes() != previous_boot
        assert back_up(cluster, tmp_path / "backup.sqlite3", timeout_s=60) == (ROW_COUNT, "")
