"""Retention counts days, and the listing shows which runs it will never delete."""

import shlex
from types import SimpleNamespace

import pytest

from raftdjango.ops import site_locations
from raftdjango.ops.autobackup import retention
from tests.raftdjango.ops.backups.runs.conftest import site
from tests.raftdjango.ops.backups.runs.sites import DAY, HOUR, START

__all__ = ["site"]


def labels(site):
    complete = [run for run in site.runs() if not run["missing"]]
    return [site.restore("--run", run["name"])[0] for run in complete]


def test_forced_backups_do_not_displace_earlier_days(site):
    def nights(*days):
        for day in days:
            site.now = START + day * DAY
            site.daily(f"night{day}", keep=3)

    nights(0, 1, 2, 3)
    for number in range(6):
        site.now += HOUR
        site.daily(f"forced{number}", keep=3)
    assert labels(site) == ["night1", "night2", "night3", "forced3", "forced4", "forced5"]
    nights(4, 5)
    assert labels(site) == ["night3", "forced5", "night4", "night5"]
    nights(400)
    assert labels(site) == ["night4", "night5", "night400"]


def test_day_is_represented_by_a_complete_run(site):
    site.daily("failed", failing=["other"], keep=2)
    site.daily("repeated", keep=2)
    site.now += DAY
    for _ in range(3):
        site.daily("next", keep=2)
    assert labels(site) == ["repeated", "next", "next", "next"]
    assert len(site.runs()) == 4


@pytest.mark.parametrize("options", [[], ["--overview"]])
def test_earlier_clusters_runs_are_marked_and_can_be_restored(site, options):
    site.daily("lost")
    site.now += DAY
    site.cluster_id = b"\xbb" * 16
    site.daily("recovered")
    site.manual("manual")
    assert [run["never_expires"] for run in site.runs()] == [True, False, True]
    listing = site.raftctl("backups", *options)
    assert listing.count("; never expires") == 2
    command = listing.partition("another cluster")[2].splitlines()[1].partition(" raftctl ")[2]
    site.raftctl(*shlex.split(command))
    assert site.restored == ["lost"] * 3


def test_runs_from_before_an_empty_start_are_marked(site):
    site.daily("lost")
    site.migrated = "2025-06-03"
    site.daily("empty")
    assert [run["never_expires"] for run in site.runs()] == [True, False]


class TestAfterAutomaticRestore:
    @pytest.fixture
    def container(self, site, monkeypatch):
        """The site is lost after two backups, and a new cluster continues in its bucket."""
        for label in ("lost1", "lost2"):
            site.daily(label)
            site.now += DAY
        lost = SimpleNamespace(cluster_id=site.cluster_id, end=SimpleNamespace(latest_ms=0))
        site.cluster_id = b"\xbb" * 16
        own = SimpleNamespace(cluster_id=site.cluster_id, bases=[SimpleNamespace(earliest_ms=1)])
        container = SimpleNamespace(container=True, archive="bucket", has_claim=True, lost=lost)
        container.timelines = lambda: [lost, own]
        for name in ("deploy_settings", "get_settings", "open_archive"):
            monkeypatch.setattr(site_locations, name, lambda *arguments: container)
        monkeypatch.setattr(site_locations, "is_claimed", lambda: container.has_claim)
        monkeypatch.setattr(site_locations, "local_cluster_id", lambda: site.cluster_id)
        container.incomplete = set()
        monkeypatch.setattr(retention, "find_incomplete_clusters", lambda: container.incomplete)
        return container

    def back_up(self, site, *labels):
        for label in labels:
            site.daily(label, keep=2)
            site.now += DAY

    def test_earlier_backups_expire_as_usual(self, site, container):
        self.back_up(site, "new1")
        assert labels(site) == ["lost2", "new1"]
        assert not any(run["never_expires"] for run in site.runs())
        self.back_up(site, "new2")
        assert labels(site) == ["new1", "new2"]

    @pytest.mark.parametrize(
        "case", ["still writing", "started empty", "no base", "server", "no claim"]
    )
    def test_backups_that_may_be_the_last_copy_stay(self, site, container, case):
        if case == "still writing":
            container.lost.end.latest_ms = 60_000
        elif case == "started empty":
            site.migrated = "2025-06-04"
        elif case == "no base":
            container.incomplete = {container.lost.cluster_id}
        container.container = case != "server"
        container.has_claim = case != "no claim"
        self.back_up(site, "new1", "new2")
        assert labels(site) == ["lost1", "lost2", "new1", "new2"]
