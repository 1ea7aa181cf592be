"""Tests that a shared archive or a wrong clock does not cause wrong rows to be restored."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import time
from dataclasses import replace
from datetime import UTC, datetime

import pytest

from raftdjango.formats.archive.writing import write_segment
from raftdjango.hosting.deploy.cluster import restore_advice
from raftdjango.node.problems import ProblemKind
from tests.raftdjango.ops.databases import rows
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.archive.clocks import HOURS_S, WRONG_CLOCK, check_times, set_clock
from tests.system.archive.progress import archived

pytestmark = pytest.mark.cluster


def problem(cluster, words):
    texts = [problem["text"] for problem in cluster.await_status("n1")["health"]["problems"]]
    return next((text for text in texts if words in text), "")


def find_occupants(cluster):
    """Ask a machine which other clusters have data in its archive, as a deploy does."""
    command = [sys.executable, "-m", "django", "raftcutover", "occupants"]
    output = subprocess.check_output(command, input=b'["ARCHIVE"]', env=cluster.environment("n1"))
    return [item["cluster"] for item in json.loads(output)["result"] if item["has_data"]]


def restart(cluster):
    """Restart the node so that it checks the other timelines.

    A running node checks them only twice a minute.
    """
    cluster.dismiss_workers()
    assert cluster.stop("n1") == 0
    cluster.start()


@carries_out(ProblemKind.ARCHIVE_HAS_THE_SITE, ProblemKind.ARCHIVE_IS_SHARED)
def test_advice_resolves_empty_cluster_and_shared_archive_problems(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    settings = {"size": 1, "COMMIT_TIMEOUT_S": 30, "ARCHIVE": str(directory)}
    with Cluster(tmp_path / "a", **settings) as site, Cluster(tmp_path / "b", **settings) as new:
        site.start_and_migrate()
        site.worker("n1").call("create_item", "real")
        own = archived(site, "n1", directory)

        assert (find_occupants(site), find_occupants(new)) == ([], [own.cluster_id.hex()[:8]])
        new.start()
        wait_until(lambda: new.await_status("n1")["archive"]["scanned"], "the archive's scan")
        assert restore_advice({"default": new.await_status("n1")})
        advice = await_problem(ProblemKind.ARCHIVE_HAS_THE_SITE, lambda: new.status("n1"))
        new.raftctl("n1", *re.search(r"raftctl (restore .*?)'", advice)[1].split(), "--yes")
        assert not problem(new, "has no data"), "it advises a second restore"
        assert new.worker("n1").call("items") == {"real": 0}

        def writes_later():
            new.worker("n1").call("create_item", f"staging {time.monotonic()}")
            return archived(new, "n1", directory).end.latest_ms > own.bases[0].latest_ms + 2000

        wait_until(writes_later, "a write of the second site")
        site.raftctl("n1", "restore", "--as-of", "latest", "--yes")
        assert site.worker("n1").call("items") == {"real": 0}
        advice = await_problem(ProblemKind.ARCHIVE_IS_SHARED, lambda: site.status("n1"))

        (elsewhere := tmp_path / "elsewhere" / "default").mkdir(parents=True)
        new.settings["ARCHIVE"] = str(elsewhere.parent)
        new.dismiss_workers()
        assert new.stop("n1") == 0
        shutil.move(directory / re.search(r"under (default/\S+)\. ", advice)[1], elsewhere)
        new.start()
        restart(site)
        for running_site in (site, new):
            wait_until(
                lambda e=running_site: e.status("n1").get("archive", {}).get("oldest_time"), "it"
            )
            await_health(lambda e=running_site: e.status("n1"))
            running_site.assert_quiet_logs()


@pytest.mark.slow
def test_idle_site_starts_new_timeline_when_a_clone_extends_its_timeline(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    with Cluster(tmp_path, 1, COMMIT_TIMEOUT_S=30, ARCHIVE=str(directory)) as cluster:
        cluster.start_and_migrate()
        archived(cluster, "n1", directory)
        # Wait again, to include the log entry that records the base backup.
        timeline = archived(cluster, "n1", directory)
        (last,) = timeline.entries(timeline.end.last, timeline.end.last)
        foreign = replace(last, index=last.index + 1, cluster_ms=last.cluster_ms + 1)
        write_segment(timeline, [foreign], after_ms=last.cluster_ms, machine="n1")
        wait_until(lambda: list(directory.glob("default/*-2/bases/*.base")), "a fork")
        output = cluster.raftctl("n1", "backup", str(tmp_path / "then"), "--as-of", "latest")
        assert f"selected timeline is {timeline.cluster_id.hex()}-2" in output
        assert not problem(cluster, "")


def test_briefly_wrong_clock_on_single_node_does_not_shift_archive_times(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    began_ms = time.time_ns() // 10**6
    settings = {"COMMIT_TIMEOUT_S": 30, "ARCHIVE": str(directory)}
    with Cluster(tmp_path, 1, django_settings=WRONG_CLOCK, **settings) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        moments = []
        archived(cluster, "n1", directory)
        for ahead_s in (-HOURS_S, HOURS_S):
            set_clock(cluster, "n1", ahead_s)
            worker.call("create_item", str(ahead_s))
            archived(cluster, "n1", directory)
            moments.append(datetime.now(UTC).isoformat())
            status = cluster.manage("n1", "raftctl", "status", "--timeout=60").stdout
            assert f"clock is off by {ahead_s:+} s" in status
        set_clock(cluster, "n1", 0)
        check_times(cluster, "n1", directory, began_ms)
        cluster.raftctl("n1", "backup", str(tmp_path / "then"), "--as-of", moments[0])
        assert rows(tmp_path / "then", "SELECT name FROM project_item") == [(str(-HOURS_S),)]
        cluster.assert_quiet_logs()
