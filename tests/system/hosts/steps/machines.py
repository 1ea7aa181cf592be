"""Interruptions, failures and changes of the machines behind a load balancer."""

from __future__ import annotations

import signal
import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from email.message import EmailMessage

from tests.system.hosts.deployment import SERVICES, Site, current_release, is_switching, secrets
from tests.system.hosts.host import NAS
from tests.system.hosts.waiting import wait_until


def test_interrupted_deploy_is_finished_by_running_it_again(site: Site) -> None:
    old_releases = {host: current_release(host) for host in site.hosts}
    site.commit_new_version()

    def is_restarting_the_second_machine() -> bool:
        return is_switching(site.hosts[1])

    result = site.checkout.deploy(kill_when=is_restarting_the_second_machine)

    assert result.status == -signal.SIGKILL, result.output
    assert any(current_release(host) == old_releases[host] for host in site.hosts)
    site.clients.assert_no_failures()

    site.deploy()

    assert len({current_release(host) for host in site.hosts}) == 1


def test_reboot_of_each_machine(site: Site) -> None:
    for host in site.hosts:
        site.reboot(host)
    site.assert_tasks_run()


def test_power_off_sends_one_alert_and_one_recovery_email(site: Site) -> None:
    # On a busy machine, an earlier reboot can take long enough to cause a pair of emails.
    wait_until(lambda: len(site.lab.mail_server.alerts()) % 2 == 0, "an earlier recovery email")
    earlier = len(site.lab.mail_server.alerts())

    def new_emails() -> list[EmailMessage]:
        return site.lab.mail_server.alerts()[earlier:]

    leader = site.leader()
    site.power_off(leader)
    alert = wait_until(new_emails, "the alert")[0]
    assert "ops@mysite.test" in alert["To"]
    assert leader.name in alert.get_body(["plain"]).get_content()

    leader.power_on()
    leader.wait_until_booted()
    site.wait_until_healthy()
    recovery = wait_until(lambda: new_emails()[1:], "the recovery email")[0]
    assert "recovered" in recovery["Subject"]
    assert "recovered" not in alert["Subject"]
    site.assert_tasks_run()
    assert [email["Subject"] for email in new_emails()] == [alert["Subject"], recovery["Subject"]]


def test_replacement_by_an_empty_machine_and_a_backup_afterwards(site: Site) -> None:
    lost = site.hosts[0]
    secrets_before = secrets(lost)
    site.power_off(lost)
    lost.wipe()
    lost.power_on()
    lost.wait_until_booted()

    result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert "ssh-keygen -R ADDRESS" in result.output
    site.checkout.run(f"ssh-keygen -R {lost.address}")

    site.deploy()

    assert secrets(lost) == secrets_before
    assert site.status()["health"]["survives"] == 1

    # Start the backup service as the timers would: on all machines at once.
    acknowledged = set(site.clients.acknowledged)
    site.assert_no_write_is_lost()
    earlier_backups = set(NAS.glob("backups/**/*.sqlite3"))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda host: host.back_up(), site.hosts))
    # The timer's own service then finds that no backup is due.
    site.hosts[0].run("systemctl start mysite-backup")

    (backup,) = set(NAS.glob("backups/**/*.sqlite3")) - earlier_backups
    with closing(sqlite3.connect(f"file:{backup}?immutable=1", uri=True)) as database:
        assert acknowledged <= {key for (key,) in database.execute("SELECT key FROM notes_note")}


def test_added_machine_joins_the_cluster(site: Site) -> None:
    added = site.lab.add_host()
    added.wait_until_booted()
    site.checkout.replace("mysite/production.py", '"10.0.0.3"', '"10.0.0.3", "n4": "10.0.0.4"')
    site.checkout.commit("Add a machine")

    site.deploy()

    def voters() -> set[str]:
        return {member["id"] for member in site.status()["members"] if member["voter"]}

    wait_until(lambda: voters() == {"n1", "n2", "n3", "n4"}, "four voters")
    assert secrets(added) == secrets(site.hosts[0])


def test_disabled_raftnode_stays_stopped_when_other_units_restart(site: Site) -> None:
    host = site.hosts[-1]
    other_services = [name for name in SERVICES if name != "mysite-raftnode.service"]
    # Stopping only the raftnode does not drain the machine, so requests may fail.
    with site.clients.tolerating_failures():
        host.run("systemctl disable --now mysite-raftnode")
        host.run(f"systemctl restart {' '.join(other_services)}")

        assert host.run("systemctl is-active mysite-raftnode", check=False) == "inactive"

        host.run("systemctl enable --now mysite-raftnode")
        site.wait_until_healthy()
