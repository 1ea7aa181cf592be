"""Repair and maintain individual machines."""

from __future__ import annotations

import re

from tests.system.hosts.host import Host
from tests.system.hosts.procedures import (
    DATA,
    ORDERS,
    START_UNITS,
    ManualSite,
    advised,
    printed,
    python,
    query,
    stop_all_units,
)
from tests.system.hosts.waiting import wait_until

SET_ASIDE = printed("troubleshooting#Set aside a machine's data", "set-aside --node")
PROPOSE_ENDLESS_ENTRY = """
from contextlib import suppress
from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.formats.entries import Command, Pins, Statement, WriteSet, encode_command
from raftdjango.exceptions import CommitUncertain

sql = "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM n) SELECT max(x) FROM n"
statement = Statement(sql, (), Pins(bytes(16), "2026-01-01 00:00:00.000"))
client = SocketClient("default")
proposal_id = proposal_ids.next()
command = Command(proposal_id, client.cluster_time_ms() + 600_000, WriteSet(0, (statement,)))
with suppress(CommitUncertain):
    client.propose(proposal_id, encode_command(command), timeout_s=10)
"""


def for_host(script: str, host: Host) -> str:
    """Adapt commands that the manual prints for n1 to another machine."""
    return script.replace("10.0.0.1", host.address).replace("--node n1", f"--node {host.name}")


def active_units(host: Host) -> set[str]:
    output = host.run("systemctl list-units --plain --no-legend --state=active 'mysite-*'")
    return {line.split()[0] for line in output.splitlines()}


def test_database_that_is_corrupt_everywhere_is_rebuilt(site: ManualSite) -> None:
    """This test must precede every restore, because the log does not contain restored files."""
    stop_all_units(site.hosts)
    for host in site.hosts:
        query(host, "PRAGMA wal_checkpoint(TRUNCATE)")
        host.run(f"dd if=/dev/urandom of={DATA}/db.sqlite3 bs=4096 count=1 conv=notrunc")
        host.run(START_UNITS)

    option = printed("troubleshooting#A node's files are corrupt", "--only")
    output = site.type(None, for_host(SET_ASIDE.replace("--all", option), site.hosts[0]))
    site.type(None, advised(output, "start"))


def test_set_aside_stops_and_starts_the_services(site: ManualSite) -> None:
    host = site.hosts[1]
    units = active_units(host)
    error = site.type(host, "sudo mysite-manage raftctl set-aside --all", status=1)
    assert advised(error, "stop").endswith(f"--node {host.name}")

    output = site.type(None, for_host(SET_ASIDE, host))

    kept = re.search(r"\S+/db\.sqlite3\.set-aside-[\d-]+", output)[0]
    assert set(query(host, ORDERS, kept)) == site.orders
    assert active_units(host) >= units


def test_services_return_if_a_repair_is_declined(site: ManualSite) -> None:
    host = site.hosts[1]
    units = active_units(host)

    output = site.type(None, for_host(SET_ASIDE, host), answer="yes no", status=1)

    assert "Set aside these files" in output
    assert active_units(host) >= units
    assert not host.run("ls /var/lib/mysite.stopped /var/lib/mysite.maintenance", check=False)


def test_diverged_node_is_resynced(site: ManualSite) -> None:
    section = "troubleshooting#A node's database has diverged"
    query(site.hosts[2], "UPDATE shop_order SET name = 'wrong'")
    assert "diverged" in site.type(None, printed(section, "verify"), status=1)
    site.type(None, printed(section, "resync"))
    site.type(None, printed(section, "verify"))


def test_endless_entry_is_rejected(site: ManualSite) -> None:
    host = site.hosts[0]
    python(host, PROPOSE_ENDLESS_ENTRY)
    wait_until(lambda: site.status().get("stuck_entry"), "a stuck entry")
    site.type(None, printed("troubleshooting#One write is blocking all later writes", "reject"))
    site.add_order()


def test_alert_email_is_tested(site: ManualSite) -> None:
    assert "ops@mysite.test" in site.type(None, printed("guides/monitoring#", "--test"))


def test_database_is_shrunk(site: ManualSite) -> None:
    script = printed("guides/machines#Shrink the database file", "vacuum")
    site.type(None, for_host(script, site.hosts[1]))


def test_machine_is_removed_emptied_and_added_again(site: ManualSite) -> None:
    section = "guides/machines#Remove a machine"
    removed = site.hosts[2]
    # Removing n3 instead of n4 avoids the installation of a fourth machine.
    site.type(None, printed(section, "raftdjango remove").replace("4", "3"))
    wait_until(lambda: "n3" not in site.hosts[0].run("mysite-manage raftctl status"), "the removal")
    advice = "--node n3 --all' on your computer"
    wait_until(lambda: advice in removed.run("journalctl -u mysite-raftnode -n 50"), "the advice")
    site.type(None, printed(section, "raftdjango add").replace("4", "3"))
    site.type(None, for_host(SET_ASIDE, removed))
    wait_until(lambda: site.status()["health"]["survives"] == 1, "three voters")
