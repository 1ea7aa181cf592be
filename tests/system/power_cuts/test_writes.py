"""Power cuts during writes and compactions lose no acknowledged write."""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest

from raftdjango.node.archiving.feed import EntryMetadataStore
from tests.support.waiting import wait_until
from tests.system.power_cuts.site import ARCHIVE, LostWrites
from tests.system.power_cuts.steps import LOG_APPEND


@pytest.mark.slow
def test_cuts_on_a_follower_the_leader_a_majority_and_all_machines(site):
    site.cut(site.followers()[0])
    site.assert_recovers()

    leader = site.leader()
    site.run_to(site.break_at(leader, LOG_APPEND))
    site.cut(leader, writeback=Random(1))
    site.assert_recovers()

    site.cut(*site.followers())
    site.assert_recovers()

    leader = site.leader()
    site.cut()
    # The two followers must have every acknowledged write without the help of their old leader.
    followers = [name for name in site.names if name != leader]
    site.start(*followers)
    site.write(*followers)
    site.assert_recovers()


def test_cuts_during_and_after_a_compaction(new_site):
    # A single node cannot get the discarded entries from another node.
    site = new_site(1)
    site.start_and_migrate()
    site.write()
    site.run_to(site.break_at("n1", r"base\.unfinished$"))
    site.cut()
    site.assert_recovers()

    first_index = site.await_status("n1")["log_first_index"]
    wait_until(lambda: site.await_status("n1")["log_first_index"] > first_index, "a compaction")
    site.write()
    site.cut()
    site.assert_recovers()


def test_cuts_with_two_databases_an_archive_and_a_replica(new_site):
    site = new_site(extra_databases=["second"])
    site.add_archive()
    site.start_and_migrate()
    site.add_replica("r1", "n1")
    site.assert_intact()
    site.cut("r1")
    site.assert_recovers()

    site.assert_archived()
    site.write()
    site.cut(*site.machines, ARCHIVE)
    site.assert_recovers()
    site.assert_archived()


def test_the_metadata_of_unarchived_entries_survives(disk):
    path = disk.path / "feed.sqlite3"
    with closing(EntryMetadataStore(path)) as store:
        store.append(1, [(1000, b"result", "")])
        disk.shut_down()
    disk.remount()
    with closing(EntryMetadataStore(path)) as store:
        assert store.index_range() == (1, 1)


def test_control_without_syncs_loses_acknowledged_writes(new_site):
    def cut_without_syncs():
        site = new_site()
        site.start_and_migrate()
        for name in site.names:
            site.syncs[name].skips_syncs = True
            site.disks[name].sync()
        site.write("n1", count=1)
        site.cut()
        # The experiment is invalid if the kernel wrote the data back on its own.
        return None if any(disk.was_written_back for disk in site.disks.values()) else site

    site = wait_until(cut_without_syncs, "a power cut that comes before the kernel's writeback")
    with pytest.raises(LostWrites):
        site.assert_recovers()
