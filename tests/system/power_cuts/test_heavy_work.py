"""Kills and power cuts lose no write after transactions that spill, fail late or read for long."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from tests.system.power_cuts.__main__ import Run
from tests.system.power_cuts.heavy.kinds import KINDS
from tests.system.power_cuts.heavy.site import HeavySite
from tests.system.power_cuts.site import LostWrites

FAULTS = {"kill": HeavySite.kill_all_processes, "cut": HeavySite.cut}
FIRST_FRAME_CHECKSUM_OFFSET = 48
WRITES_PER_COMPACTION = 150
"""Enough small writes to make a compaction due, and to outlast the interval between its checks."""


@pytest.fixture
def seed(pytestconfig) -> int:
    return pytestconfig.getoption("randomly_seed")


@pytest.fixture
def lone_site(new_site) -> HeavySite:
    """A single node, which cannot get lost writes back from another node."""
    site = new_site(1, HeavySite)
    site.start_and_migrate()
    return site


def crash_after_work(site: HeavySite, kinds, fault) -> None:
    # The readers keep all frames in the write-ahead log, where SQLite's recovery must accept them.
    site.begin_reading()
    site.write(count=1)
    for kind in kinds:
        site.work(kind)
    # The readers also delay compaction, so there is none to wait for. A node that wrongly trusts
    # its write-ahead log compacts during these writes.
    site.write(count=WRITES_PER_COMPACTION)
    site.assert_readers_are_behind()
    fault(site)
    site.assert_recovers()


def test_a_kill_and_a_cut_after_all_kinds_of_work(lone_site, seed):
    random = Random(seed)
    for fault in FAULTS.values():
        crash_after_work(lone_site, random.sample(KINDS, len(KINDS)), fault)
    lone_site.await_compaction()
    lone_site.cut()
    lone_site.assert_recovers()


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
@pytest.mark.parametrize("fault", FAULTS)
def test_a_fault_after_one_kind_of_work(lone_site, fault, kind):
    crash_after_work(lone_site, [kind], FAULTS[fault])


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
def test_random_work_and_faults_with_a_replica_and_two_databases(new_site, size, seed, capsys):
    site = new_site(size, HeavySite, extra_databases=["second"])
    site.start_and_migrate()
    site.add_replica("r1", "n1")
    site.assert_intact()
    run = Run(site, seed)
    for number in range(1, 6):
        run.fail_and_check(number)
    run.report()
    assert "of which none was lost" in capsys.readouterr().out


@pytest.mark.slow
def test_control_with_too_few_rows_is_noticed(new_site, monkeypatch):
    monkeypatch.setattr("tests.system.power_cuts.heavy.site.SMALL_ROWS", 5)
    site = new_site(1, HeavySite)
    site.start_and_migrate()
    for kind in KINDS:
        with pytest.raises(AssertionError, match=r"has caused only \[\]"):
            site.work(kind)


@pytest.mark.slow
def test_control_with_an_invalid_frame_loses_writes_in_a_kill(lone_site):
    lone_site.begin_reading()
    lone_site.write(count=1)
    lone_site.work(KINDS[0])
    with Path(f"{lone_site.database('n1')}-wal").open("r+b") as wal:
        wal.seek(FIRST_FRAME_CHECKSUM_OFFSET)
        wal.write(bytes(8))
    with pytest.raises(LostWrites, match="A kill has set"):
        lone_site.kill_all_processes()
