"""The laptop or a machine is lost at each step of a cutover.

The cutover must end without help, and leave either the previous code with the previous data or the
new code with the migrated data. If it was canceled, the next attempt deploys the same release.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.system.hosts import faults
from tests.system.hosts.command import Command
from tests.system.hosts.host import Host
from tests.system.hosts.shop import ShopSite
from tests.system.hosts.waiting import wait_until

STOPPING = "Stopping the workers."
HOLDING = "Holding requests."
MIGRATING = "n1: Migrating."
STARTING = "Starting release"
STEPS = [STOPPING, HOLDING, MIGRATING, STARTING]
"""The text that the deploy prints at the start of each step."""
RECORD = "/var/lib/raftdjango-deploy/mysite/cutover.json"
MARKERS = {STOPPING: RECORD, HOLDING: "/run/mysite.holding"}
"""The files that show that a machine has begun a step."""


@contextmanager
def deploy_frozen_at(site: ShopSite, step: str) -> Iterator[tuple[Command, faults.Pause]]:
    """Start a cutover, and freeze the command so that it cannot begin a later step.

    Also yield the pause that keeps the migration from committing.
    """
    if site.about()["version"] == site.version:
        site.change_unit(2)
        site.commit_new_version()
    with faults.Pause("convert") as migration, site.checkout.start_deploy() as deploy:
        if step == STARTING:
            migration.end()
        deploy.wait_for(step)
        if step in MARKERS:
            paths = [host.path(MARKERS[step]) for host in site.hosts]
            wait_until(lambda: all(path.exists() for path in paths), MARKERS[step])
        elif step == MIGRATING:
            migration.wait_until_reached()
        deploy.send_signal(signal.SIGSTOP)
        yield deploy, migration


def wait_for_outcome(site: ShopSite, hosts: list[Host]) -> str:
    """Wait until these machines have ended the cutover, and return which code they all run."""
    for host in hosts:
        path = host.path(RECORD)
        wait_until(lambda path=path: not path.exists(), f"the end of the cutover on {host}")
    site.route_to(hosts)
    about, *others = [site.get(host, "/about/") for host in hosts]
    assert all(other == about for other in others)
    is_new = about["version"] == site.version
    assert about["migrations"] == (site.migrations() if is_new else site.migrations()[:-1])
    return "new" if is_new else "previous"


def assert_recovered(site: ShopSite, outcome: str) -> None:
    site.wait_until_healthy()
    site.clients.assert_no_failures()
    site.assert_no_write_is_lost()
    site.assert_tasks_run()
    if outcome == "new":
        site.deploy()


def kill_laptop(site: ShopSite, step: str) -> str:
    with site.clients.allowing_maintenance():
        with deploy_frozen_at(site, step) as (deploy, _):
            deploy.close()
        outcome = wait_for_outcome(site, site.hosts)
    assert_recovered(site, outcome)
    return outcome


def lose_machine(site: ShopSite, step: str, lost: Host) -> str:
    with (
        site.expecting_loss_of(lost),
        site.clients.allowing_maintenance(),
        deploy_frozen_at(site, step) as (deploy, migration),
        site.clients.tolerating_failures(wait=False),
    ):
        lost.power_off()
        migration.end()
        deploy.send_signal(signal.SIGCONT)
        result = deploy.wait()
        outcome = wait_for_outcome(site, site.others(lost))
    assert result.status == 1, result.output
    site.clients.wait_for_writes(3)

    lost.power_on()
    lost.wait_until_booted()

    assert wait_for_outcome(site, site.hosts) == outcome
    assert_recovered(site, outcome)
    return outcome


def test_laptop_is_killed_at_each_step(site: ShopSite, record_property) -> None:
    outcomes = {step: kill_laptop(site, step) for step in STEPS}

    record_property("outcomes", outcomes)
    assert outcomes[MIGRATING] == outcomes[STARTING] == "new"


def test_laptop_sleeps_during_the_migration_and_wakes_up_later(site: ShopSite) -> None:
    with (
        site.clients.allowing_maintenance(),
        deploy_frozen_at(site, MIGRATING) as (deploy, migration),
    ):
        migration.end()
        assert wait_for_outcome(site, site.hosts) == "new"
        deploy.send_signal(signal.SIGCONT)
        result = deploy.wait()

    assert result.status == 1, result.output
    assert_recovered(site, "new")


@pytest.mark.parametrize("index", [0, 1], ids=["migrating", "another"])
def test_machine_is_lost_at_each_step(site: ShopSite, index: int, record_property) -> None:
    outcomes = {step: lose_machine(site, step, site.hosts[index]) for step in STEPS}

    record_property("outcomes", outcomes)
    assert outcomes[STARTING] == "new"
