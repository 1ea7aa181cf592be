"""Recover from lost writes, a split brain, and the loss of most or all machines."""

from __future__ import annotations

import re

from tests.system.hosts.deployment import environment
from tests.system.hosts.host import Host
from tests.system.hosts.procedures import (
    DATA,
    START_UNITS,
    STOP_UNITS,
    ManualSite,
    advised,
    printed,
    stop_all_units,
)
from tests.system.hosts.waiting import wait_until

RECOVERY = "guides/disaster-recovery#Recover without a majority"
STOP, DRY_RUN = printed(RECOVERY, "--dry-run").splitlines()
RECOVER = DRY_RUN.removesuffix(" --dry-run")
SAVE_SECRETS = printed("guides/deploy#", "raftdjango secrets ~")


def run_for(site: ManualSite, host: Host, command: str) -> str:
    """Type a command on the developer's computer, with this machine as its `--node`."""
    return site.type(None, re.sub(r"--node n\d", f"--node {host.name}", command))


def wait_for_status(host: Host, pattern: str) -> str:
    """Return the part of the machine's status that matches the pattern."""
    command = "mysite-manage raftctl status --database default"
    return wait_until(lambda: re.search(pattern, host.run(command, check=False)), pattern)[0]


def test_lost_writes_are_recovered(site: ManualSite) -> None:
    section = "guides/disaster-recovery#Recover lost writes"
    first, second, third = site.hosts
    # Only the main database is rolled back, and only the first machine keeps the order.
    third.run(STOP_UNITS)
    files = "db.sqlite3* $(dirname $(find . -maxdepth 3 -path '*/default/identity.json'))"
    second.run(f"{STOP_UNITS}; cd {DATA}; tar -cf /root/snapshot.tar {files}")
    second.run("systemctl start mysite-raftnode")
    wait_for_status(first, "Degraded")
    site.add_order()
    site.wait_until_archived()
    first.run(STOP_UNITS)
    second.run(f"{STOP_UNITS}; cd {DATA}; rm -r {files}; tar -xf /root/snapshot.tar; {START_UNITS}")
    third.run(START_UNITS)
    site.route_to([second, third])
    first.run(START_UNITS)
    wait_for_status(first, "raftdjango resync")

    run_for(site, first, printed(section, "resync"))
    saved = wait_for_status(first, r"/\S+\.lost-writes-[\d-]+")
    preview = printed(section, "restore FILE").replace("FILE", saved)
    assert "shop_order" in run_for(site, first, preview)
    restore = printed(section, "--missing-rows").replace("FILE", saved)
    run_for(site, first, restore.replace("TABLE ...", "shop_order shop_line"))
    site.type(first, printed(section, "mv ").replace("FILE", saved))
    timeline = wait_for_status(first, r"(?<=--dismiss )[\w-]+")
    site.type(None, printed(section, "--dismiss").replace("TIMELINE", timeline))


def test_split_brain_after_a_recovery_without_the_log_is_resolved(site: ManualSite) -> None:
    section = "guides/disaster-recovery#Resolve a split brain"
    first, *others = site.hosts
    stop_all_units(site.hosts)
    without_log = printed("guides/disaster-recovery#If `recover` fails on a log entry", "set-aside")
    run_for(site, first, without_log)
    run_for(site, first, f"{RECOVER} --database default")
    for host in site.hosts:
        host.run("systemctl start mysite-raftnode")
    wait_for_status(others[0], "raftdjango set-aside")

    run_for(site, others[0], printed(section, "raftdjango backup"))
    site.checkout.run("rm -r ~/mysite-split")
    for host in others:
        run_for(site, host, printed(section, "raftdjango stop"))
    for host in others:
        run_for(site, host, printed(section, "set-aside"))
    site.type(None, printed(section, "raftdjango start"))


def test_two_lost_machines_are_replaced_with_only_the_printed_advice(site: ManualSite) -> None:
    survivor, *lost = site.hosts
    for host in lost:
        host.wipe()
    wait_for_status(survivor, "recover")

    status = site.type(None, "raftdjango status", status=1)
    output = site.type(None, advised(status, "recover"))

    site.route_to([survivor])
    site.add_order()
    for host in lost:
        site.replace_with_empty_machine(host)
    site.type(None, advised(output, "deploy"))


def test_cluster_is_recovered_from_one_of_two_surviving_machines(site: ManualSite) -> None:
    chosen, survivor, lost = site.hosts
    site.replace_with_empty_machine(lost)
    assert f"The services on {lost.name} were not stopped" in site.type(None, STOP, status=1)
    assert "The last entry is" in run_for(site, survivor, DRY_RUN)

    run_for(site, chosen, RECOVER)
    site.add_order()

    run_for(site, survivor, printed(RECOVERY, "set-aside"))
    site.type(None, printed(RECOVERY, "raftdjango deploy"))


def test_cluster_is_recovered_from_the_database_files_alone(site: ManualSite) -> None:
    chosen, *others = site.hosts
    site.type(None, STOP)
    chosen.run(f"rm -r {DATA}/raft {DATA}/cache.sqlite3*")

    run_for(site, chosen, RECOVER)
    for host in others:
        run_for(site, host, printed(RECOVERY, "set-aside"))
    site.type(None, printed(RECOVERY, "raftdjango deploy"))


def test_site_is_restored_after_all_disks_are_lost(site: ManualSite) -> None:
    site.type(None, f"rm -f ~/mysite.env\n{SAVE_SECRETS}")
    secret_key = environment(site.hosts[0])["SECRET_KEY"]
    site.wait_until_archived()
    for host in site.hosts:
        site.replace_with_empty_machine(host)

    command = printed("guides/disaster-recovery#All disks are lost", "raftdjango restore")
    site.type(None, f"{command.strip()} --run-tasks")

    assert environment(site.hosts[0])["SECRET_KEY"] == secret_key


def test_backup_on_the_laptop_is_imported_after_all_disks_are_lost(site: ManualSite) -> None:
    site.type(None, f"rm -f ~/mysite.env\n{SAVE_SECRETS}")
    site.type(None, printed("guides/backups#Download a backup", "raftdjango backup"))
    for host in site.hosts:
        site.replace_with_empty_machine(host)

    command = printed("guides/disaster-recovery#All disks are lost", "raftdjango import")
    output = site.type(None, f"{command.strip()} --run-tasks")

    assert "Does this site replace that cluster?" in output
    assert "without its SECRET_KEY" not in output
    assert "periodic tasks are enabled" not in output
