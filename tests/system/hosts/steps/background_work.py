"""Jobs, extra processes and long tasks during deploys."""

from __future__ import annotations

from tests.system.hosts import faults
from tests.system.hosts.clients import new_session
from tests.system.hosts.deployment import CUTOVER_PLAN
from tests.system.hosts.host import NAS
from tests.system.hosts.shop import SETTINGS_FILE, ShopSite
from tests.system.hosts.waiting import wait_until

EXTRA_UNITS = """
RAFTDJANGO["DEPLOY"]["JOBS"] = {
    "pulse": {"schedule": "* * * * *", "command": "manage.py heartbeat job"},
}
RAFTDJANGO["DEPLOY"]["PROCESSES"] = {"pulse": "manage.py heartbeat process --every 3"}
"""
SHORT_TIMEOUT = 'RAFTDJANGO["DEPLOY"]["STOP_TIMEOUT_S"] = 15'
COUNT_RUNS = """
minutes = list(JobRun.objects.filter(job__contains="pulse").values_list("started_ms", flat=True))
print(len(minutes), len(set(minutes)), Heartbeat.objects.filter(source="job").count())
"""


def wait_for_job_and_processes(site: ShopSite) -> None:
    wait_until(lambda: len(site.heartbeats("process", site.version)) == 3, "all three processes")
    wait_until(lambda: site.heartbeats("job", site.version), "the job")


def test_job_and_process_are_added_survive_a_cutover_and_are_removed(site: ShopSite) -> None:
    site.checkout.append(SETTINGS_FILE, EXTRA_UNITS)
    site.checkout.append("shop/orders/models.py", "    weight = models.IntegerField(null=True)")
    site.checkout.run("python manage.py makemigrations orders")
    site.commit_new_version()

    assert CUTOVER_PLAN not in site.deploy()

    assert "weight" in site.about()["columns"]
    wait_for_job_and_processes(site)
    site.change_unit(2)
    site.commit_new_version()

    assert CUTOVER_PLAN in site.deploy()

    wait_for_job_and_processes(site)
    own_unit = site.hosts[0].path("/etc/systemd/system/mysite-job-mine.service")
    own_unit.write_text("[Service]\nExecStart=/bin/true\n")
    site.checkout.replace(SETTINGS_FILE, EXTRA_UNITS, "")
    site.commit_new_version()

    site.deploy()

    assert own_unit.exists()
    for host in site.hosts:
        assert host.run("find /etc/systemd/system -name '*pulse*'") == ""
        assert host.run("systemctl list-units --no-legend '*pulse*'") == ""
    runs, minutes, rows = site.hosts[0].run(f"mysite-manage shell -v0 -c '{COUNT_RUNS}'").split()
    assert runs == minutes == rows


def test_task_that_exceeds_the_timeout_cancels_the_cutover_and_finishes(site: ShopSite) -> None:
    before = site.about()
    site.checkout.append(SETTINGS_FILE, SHORT_TIMEOUT)
    site.change_unit(2)
    site.commit_new_version()

    with faults.Pause("pay_slowly") as task, new_session() as session:
        assert site.clients.place_order(session, "pay_slowly")
        task.wait_until_reached()
        result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert "shop.orders.tasks.pay_slowly" in result.output
    assert "STOP_TIMEOUT_S" in result.output
    assert site.about() == before
    site.wait_until_healthy()
    site.assert_no_write_is_lost()
    site.checkout.replace(SETTINGS_FILE, SHORT_TIMEOUT, "")
    site.checkout.commit("Wait longer for tasks")

    site.deploy()


def test_read_only_backup_directory_only_causes_a_warning(site: ShopSite) -> None:
    site.commit_new_version()
    backups = NAS / "backups"
    mode = backups.stat().st_mode
    backups.chmod(0o500)

    result = site.checkout.deploy()

    backups.chmod(mode)
    site.assert_deployed(result)
    assert "/mnt/nas/backups" in result.output
    assert "does not accept a file" in result.output
