"""A site reports missing writes if, and only if, its archive has a write that it does not have."""

from __future__ import annotations

import random
import re
from dataclasses import replace

import pytest

from raftdjango.formats.archive import missing_writes as records
from raftdjango.formats.data_dir.cluster_id import recovered_id
from raftdjango.formats.entries import Pins, Restore, Statement, WriteSet
from raftdjango.node.archiving import missing_writes
from raftdjango.node.archiving.other_timelines import OtherTimelines
from raftdjango.utils import advice
from tests.raftdjango.node.archiving.histories import CLUSTER_ID, ROUTINE, SALE, Site
from tests.raftdjango.node.archiving.virtual_archiver import Machine
from tests.support.advice import write_for

FIRST = f"{CLUSTER_ID.hex()}-1"
MIGRATION = WriteSet(0, (Statement("DROP TABLE a", (), Pins(bytes(16), "2027-01-01")),))


def lose(site, body=SALE, times=30):
    """Archive some entries, and roll all disks back to the state before them."""
    site.commit(times=3)
    site.settle()
    image = site.image()
    site.commit(body, times)
    site.settle()
    site.roll_back(image)


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


class RandomHistory:
    def __init__(self, directory, seed):
        self.random = random.Random(seed)
        self.site = Site(directory, self.random.choice([1, 3]))
        self.images = [self.site.image()]
        self.was_rolled_back = False

    def step(self):
        site = self.site
        node = self.random.choice(site.nodes)
        weights = {
            lambda: site.commit(times=self.random.randint(1, 6)): 3,
            lambda: site.commit(self.random.choice(ROUTINE)): 4,
            lambda: site.catch_up(node): 5,
            lambda: node.archive(writes=self.random.random() < 0.7): 8,
            lambda: self.images.append(site.image()): 2,
            lambda: site.elect(site.nodes): 1,
            lambda: self.interrupt(node): 2,
            lambda: node.replace(site.leader.log): 0.5,
            node.restart: 1,
            self.roll_back: 1,
            self.check_and_dismiss: 0.5,
        }
        self.random.choices(list(weights), list(weights.values()))[0]()
        if not self.was_rolled_back:
            assert site.problems == {""}

    def interrupt(self, node):
        """Kill a node, or cut it off from the bucket, after any of its requests."""
        self.site.bucket.requests_left = self.random.randrange(25)
        node.archive()
        self.site.bucket.requests_left = float("inf")
        if self.random.random() < 0.5:
            node.restart()

    def roll_back(self):
        nodes = self.site.nodes
        self.was_rolled_back = True
        self.site.roll_back(
            self.random.choice(self.images),
            self.random.sample(nodes, self.random.randint(1, len(nodes))),
            voters=self.random.sample(nodes, len(nodes) // 2 + 1),
        )

    def check_and_dismiss(self):
        site = self.site
        site.settle()
        lacking = site.lacking()
        for problem in site.problems:
            reported = set(re.findall(r"in timeline (\S+)", problem))
            assert reported == {timeline for timeline, _ in lacking}
        for finding in site.findings():
            indexes = [index for timeline, index in lacking if timeline == finding.timeline]
            assert (finding.first, finding.last) == (min(indexes), max(indexes))
            assert finding.write_count == len(indexes)
            if self.random.random() < 0.5:
                site.dismiss(finding)


@pytest.mark.parametrize(
    "seed", [*range(60), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(60, 600))]
)
def test_problem_matches_the_oracle_after_random_rollbacks(tmp_path, seed):
    history = RandomHistory(tmp_path, seed)
    for _ in range(80):
        history.step()
    history.check_and_dismiss()


@pytest.mark.parametrize("later_writes", [0, 5, 100])
@pytest.mark.parametrize("is_compacted", [False, True])
def test_rollback_is_reported_however_far_the_log_has_moved_on(site, later_writes, is_compacted):
    lose(site)
    site.commit(times=later_writes)
    if is_compacted:
        site.leader.replace(site.leader.log)
    site.settle()
    (problem,) = site.problems
    assert f"missing 30 writes that the archive has in timeline {FIRST} " in problem
    assert "log entries 8 to 37" in problem


def test_second_rollback_reports_a_write_that_preceded_the_discovery_of_the_first(site):
    lose(site)
    image = site.image()
    site.commit()
    site.commit(ROUTINE[0], times=10)
    site.settle()
    site.roll_back(image)
    site.settle()
    assert re.findall(r"missing (\d+) write", site.leader.missing.problem) == ["1", "30"]


@pytest.mark.parametrize("body", ROUTINE)
def test_entries_without_lasting_data_are_not_reported(site, body):
    lose(site, body)
    site.settle()
    assert (site.leader.writer.timeline.number, site.problems) == (2, {""})


@pytest.mark.parametrize("body", [Restore(bytes(32)), MIGRATION])
def test_lost_restore_or_migration_is_reported(site, body):
    lose(site, body, times=1)
    site.settle()
    assert "missing 1 write that" in site.leader.missing.problem


def test_rejected_entry_is_not_a_write(site):
    site.commit()
    entry = site.leader.log[-1]
    assert missing_writes.is_lasting_write(entry)
    assert not missing_writes.is_lasting_write(replace(entry, apply_result=b""))


def test_corrupt_segment_may_have_had_writes(site):
    lose(site, ROUTINE[0])
    (timeline,) = site.archive.timelines()
    site.bucket.files[timeline.segments[-5].name] = b"corrupt"
    site.settle()
    assert FIRST in site.leader.missing.problem


def test_counting_stops_early_but_the_finding_covers_the_whole_timeline(site, monkeypatch):
    for module in (records, missing_writes):
        monkeypatch.setattr(module, "COUNT_MAX", 5)
    lose(site)
    site.settle()
    assert "at least 5 writes" in site.leader.missing.problem
    site.dismiss(*site.findings())
    site.settle()
    assert site.problems == {""}


def test_problem_survives_a_restart_while_the_bucket_is_unreachable(site):
    lose(site)
    site.settle()
    (problem,) = site.problems
    site.bucket.requests_left = 0
    site.leader.restart()
    site.leader.archive()
    assert site.leader.missing.problem == problem != ""


def forget_records(site):
    """Make the archive look as if release 0.8 had written it."""
    for name in [name for name in site.bucket.files if f"/{records.DIRECTORY}/" in name]:
        del site.bucket.files[name]
    site.leader.lose_data_dir()


def test_fork_from_before_the_upgrade_is_not_reported(site):
    lose(site)
    site.settle()
    forget_records(site)
    site.settle()
    assert site.lacking()
    assert site.problems == {""}


def test_rollback_that_the_upgraded_node_discovers_is_reported(site):
    lose(site)
    forget_records(site)
    site.settle()
    assert FIRST in site.leader.missing.problem


@pytest.mark.parametrize("was_reported", [False, True])
def test_recovery_neither_causes_nor_clears_the_problem(site, was_reported):
    lose(site)
    if was_reported:
        site.settle()
    site.cluster_id = recovered_id(site.cluster_id)
    site.leader.restart()
    site.settle()
    site.leader.replace(site.leader.log)
    site.settle()
    assert bool(site.leader.missing.problem) == was_reported


def recover(site):
    site.cluster_id = recovered_id(site.cluster_id)
    site.leader.restart()
    site.leader.first_index = site.leader.last_index + 1
    site.elect(site.nodes)
    site.settle()


def test_disk_from_before_a_recovery_is_missing_the_writes_of_the_recovered_cluster(site):
    site.commit()
    site.settle()
    image = site.image()
    recover(site)
    recovered = site.leader.writer.timeline.name
    site.commit(times=30)
    site.settle()
    site.cluster_id = CLUSTER_ID
    site.roll_back(image)
    site.settle()
    assert f"30 writes that the archive has in timeline {recovered} " in site.leader.missing.problem
    site.dismiss(*site.findings())
    site.settle()
    assert site.problems == {""}


def test_problem_that_outlived_a_recovery_outlives_the_next_fork_too(site):
    lose(site)
    site.settle()
    recover(site)
    lose(site, ROUTINE[0])
    site.settle()
    assert FIRST in site.leader.missing.problem


@pytest.mark.parametrize("is_passed_on", [False, True])
def test_new_cluster_reports_only_what_its_restore_has_passed_on(site, is_passed_on):
    lose(site)
    site.settle()
    source = site.leader.writer.timeline.name
    site.cluster_id = bytes(16)
    if is_passed_on:
        records.pass_on(site.archive, source, site.cluster_id)
    site.leader.restart()
    site.settle()
    assert (FIRST in site.leader.missing.problem) == is_passed_on


def make_clone(site, directory):
    site.commit()
    site.settle()
    directory.mkdir()
    clone = Site(directory)
    clone.archive = site.archive
    clone.numbers = site.numbers
    clone.leader.log = list(site.leader.log)
    clone.elect(clone.nodes)
    return clone


def test_follower_that_lags_after_its_upgrade_does_not_report_an_earlier_clone(tmp_path):
    site = Site(tmp_path, 3)
    clone = make_clone(site, tmp_path / "clone")
    site.commit(times=20)
    site.settle()
    clone.commit()
    clone.settle()
    forget_records(site)
    site.commit()
    site.leader.archive()
    forget_records(site)
    site.nodes[-1].restart()
    site.nodes[-1].archive(writes=False)
    site.settle()
    assert site.problems == {""}


@pytest.mark.parametrize("event", [lose, recover])
def test_unchanged_timelines_are_checked_ever_less_often(site, tmp_path, event):
    site.commit()
    site.settle()
    event(site)
    site.settle()
    for finding in site.findings():
        site.dismiss(finding)
    machine = Machine(tmp_path, site.bucket)
    archiver = machine.archiver
    archiver._writer = site.leader.writer
    archiver._missing_writes = site.leader.missing
    site.bucket.requests_left = budget = 10**6
    for machine.now in range(0, 24 * 3600, 10):
        archiver._check_missing_writes()
    assert budget - site.bucket.requests_left < 50


def test_growing_timeline_is_checked_at_once(site, tmp_path):
    clone = make_clone(site, tmp_path / "clone")
    site.commit(ROUTINE[0], times=3)
    site.settle()
    clone.settle()
    archiver = Machine(tmp_path, site.bucket).archiver
    archiver._writer = writer = site.leader.writer
    archiver._missing_writes = site.leader.missing
    archiver._other_timelines = others = OtherTimelines(site.archive, tmp_path / "db")
    others._has_data = True

    def check():
        others.refresh(writer.timeline.name, now_ms=0)
        archiver._check_missing_writes()
        return site.leader.missing.problem

    assert check() == ""
    clone.commit()
    clone.settle()
    assert "missing 1 write" in check()


def test_site_does_not_report_what_its_clone_is_missing(site, tmp_path):
    clone = make_clone(site, tmp_path / "clone")
    for _ in range(3):
        site.commit()
        site.settle()
        clone.settle()
    assert FIRST in clone.leader.missing.problem
    assert site.problems == {""}
    assert len(clone.findings()) == 1, "a growing timeline must not cause further records"


def test_problem_ends_when_the_timeline_is_moved_out_of_the_archive(site):
    lose(site)
    site.settle()
    site.bucket.files = {k: v for k, v in site.bucket.files.items() if f"/{FIRST}/" not in k}
    site.settle()
    site.leader.restart()
    assert site.problems == {""}


@pytest.mark.parametrize(
    ("reader", "restore"),
    [
        (advice.CONTAINER, "raftdjango restore"),
        (advice.SERVER, "raftdjango restore --site shop.qa"),
    ],
)
def test_servers_and_containers_are_advised_to_use_the_console_script(
    site, monkeypatch, reader, restore
):
    write_for(monkeypatch, reader)
    lose(site)
    site.settle()
    assert re.findall(r"run '(.*?)'", site.leader.missing.problem) == [
        f"{restore} latest --timeline {FIRST} --missing-rows TABLE",
        f"{restore} latest --timeline {FIRST}",
        f"{restore} --dismiss {FIRST}",
    ]
