"""Random histories pass the four checks, and each check fails if the product has a certain bug."""

from contextlib import closing
from dataclasses import replace

import pytest

from raftdjango.formats.archive import markers
from raftdjango.formats.data_dir.claim_files import ClaimFiles
from raftdjango.formats.system_tables.schema import project_tables_and_views
from raftdjango.hosting.container import bucket, decision, gate, records
from raftdjango.node.archiving.claim import Claim
from tests.support.simulated_containers import checks
from tests.support.simulated_containers.checks import Violation
from tests.support.simulated_containers.container import Container
from tests.support.simulated_containers.faults import run_seed
from tests.support.simulated_containers.world import World
from tests.support.sweeps import sweep_seeds

BATCH = 100


@sweep_seeds(100, quick=2)
def test_random_histories(seed, tmp_path):
    for number in range(BATCH * seed, BATCH * (seed + 1)):
        run_seed(number, tmp_path)


def take_over_blindly(machine, listed, takeover, fingerprint):
    return markers.take_over(machine.open_archive(), listed, takeover, machine.domain)


def record_at_once(claim):
    claim.files.record_marked_at(claim._marked_at)


def ignore_missing_writes(facts):
    return decision.decide(replace(facts, missing_writes=[]))


def has_site_unless_superseded(machine):
    return machine.world.has_site(machine.volume.data.tables) and not machine.files.is_superseded


MUTANTS = {
    "the restore does not look again": (1, bucket, "_take_over", take_over_blindly),
    "a running site is forgotten": (1, ClaimFiles, "remember_first", lambda files, latest: latest),
    "no start waits": (1, markers, "is_recent", lambda marked_at, now: marked_at > 0),
    "takeovers are ignored": (1, markers, "_parse_takeovers", lambda names: []),
    "missing writes do not stop a start": (2, gate, "decide", ignore_missing_writes),
    "the archive is not compared first": (2, Claim, "record", record_at_once),
    "the pause's table is data": (3, records, "has_site_tables", project_tables_and_views),
    "every start waits": (3, Claim, "record", lambda claim: None),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_mutant_is_caught(name, tmp_path, monkeypatch):
    check, *replacement = MUTANTS[name]
    monkeypatch.setattr(*replacement)
    # Otherwise, another check could end the history first.
    monkeypatch.setattr(checks, "ENABLED", {check})
    with pytest.raises(Violation):
        for seed in range(600):
            run_seed(seed, tmp_path)


def test_a_restore_over_an_outdated_volume_is_caught(tmp_path, monkeypatch):
    """Random histories seldom reach this bug, because the successor must never be seen alive."""
    monkeypatch.setattr(Container, "has_site", has_site_unless_superseded)
    monkeypatch.setattr(checks, "ENABLED", {4})
    world = World(tmp_path)
    with closing(world.clock):
        site = world.add_site()
        world.run(100)
        site.write()
        site.kill()
        successor = world.add_site()
        world.run(600)
        successor.kill()
        site.start()
        world.run(900)
    with pytest.raises(Violation, match="the last copy"):
        checks.check_last_copies(world)
