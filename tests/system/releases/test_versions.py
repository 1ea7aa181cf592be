"""Tests of how nodes report their release and warn about mixed releases."""

from __future__ import annotations

import io
import re
from unittest import mock

import pytest
from django.core.management import call_command

from raftdjango import __version__
from raftdjango.node.members.versions import version_warnings, versions
from tests.support.fake_status import LEADER_STATUS, raftnode_says
from tests.support.harness import ROOT, Cluster
from tests.support.waiting import wait_until

OF_0_4 = versions() | {"raftdjango": "0.4.0"}


def test_the_changelog_begins_with_this_version():
    headings = re.findall(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert headings[0] == __version__


def test_a_node_reports_the_version_of_its_code_and_not_of_stale_metadata():
    with mock.patch("importlib.metadata.version", return_value="0.1.0"):
        assert versions()["raftdjango"] == __version__


@pytest.mark.parametrize("release", ["0.4.0", "9.0.0"])
def test_the_warning_names_the_release(release):
    (warning,) = version_warnings("n2", versions() | {"raftdjango": release})
    assert warning.startswith(
        f"n2 runs raftdjango {release}, but this machine runs {__version__}. "
    )


def test_equal_or_unknown_versions_give_no_warning():
    assert [*version_warnings("n2", versions()), *version_warnings("n2", {})] == []


def status_with(*reported):
    rows = zip(LEADER_STATUS["members"], reported, strict=True)
    members = [row | {"versions": reported} for row, reported in rows]
    with raftnode_says(LEADER_STATUS | {"members": members}):
        call_command("raftctl", "status", stdout=(printed := io.StringIO()))
    return printed.getvalue()


def test_the_status_names_the_members_of_each_release_until_all_are_upgraded():
    mixed = f"different releases of raftdjango: 0.4.0 on n1, n3; {__version__} on n2. "
    assert mixed in status_with(OF_0_4, versions(), OF_0_4)
    assert "releases" not in status_with(versions(), versions(), {})


@pytest.mark.cluster
def test_running_nodes_warn_until_the_last_one_is_upgraded(tmp_path):
    def warns(name):
        return "0.4.0 on n2" in cluster.manage(name, "raftctl", "status").stdout

    with Cluster(tmp_path, size=2) as cluster:
        cluster.start("n1")
        with mock.patch.object(
            cluster, "django_settings", "tests.system.releases.reporting_as_0_4"
        ):
            cluster.start("n2")
        logged = f"n2 runs raftdjango 0.4.0, but this machine runs {__version__}."
        wait_until(lambda: logged in cluster.log_of("n1"), "the warning in the log")
        wait_until(lambda: warns("n1"), "the warning in the status")

        assert cluster.stop("n2") == 0
        cluster.start("n2")
        wait_until(lambda: "different releases" not in cluster.raftctl("n1", "status"), "its end")
        assert cluster.log_of("n1").count(logged) == 1
