"""Tests that the archiver uses the other members' clocks if its own clock disagrees."""

from __future__ import annotations

import time

import pytest

from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.archive.clocks import HOURS_S, WRONG_CLOCK, check_times, set_clock

pytestmark = pytest.mark.cluster


def test_a_writer_that_starts_with_a_wrong_clock_is_outvoted(tmp_path):
    (directory := tmp_path / "archive").mkdir()
    began_ms = time.time_ns() // 10**6
    with Cluster(tmp_path, django_settings=WRONG_CLOCK, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.own_settings["n2"] = {"ARCHIVE": str(directory)}
        set_clock(cluster, "n2", HOURS_S)
        cluster.start_and_migrate()
        wait_until(lambda: cluster.await_status("n2")["archive"]["clock_ahead_s"] > 60, "the vote")
        cluster.worker("n2").call("create_item", "written")
        check_times(cluster, "n2", directory, began_ms)
        cluster.assert_quiet_logs()
