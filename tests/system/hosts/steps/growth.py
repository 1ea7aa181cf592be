"""A site starts on one server, grows to three, and is then updated while its database runs."""

from __future__ import annotations

import shlex
from contextlib import suppress

import requests

from tests.system.hosts.clients import TIMEOUT_S
from tests.system.hosts.deployment import CUTOVER_PLAN, authority_file, raftnodes_keep_running
from tests.system.hosts.growing_shop import GrowingShop
from tests.system.hosts.waiting import wait_until

CREATE_STAFF_USER = """
from django.contrib.auth import get_user_model
get_user_model().objects.create_user("boss", password="right", is_staff=True)
"""


def test_one_server_backs_up_to_the_bucket_and_reports_its_risk(site: GrowingShop) -> None:
    site.clients.wait_for_writes(3)

    site.hosts[0].back_up()

    keys = [file.key for file in site.bucket.storage().bucket.objects.all()]
    assert {"archive", "backups"} <= {key.split("/")[0] for key in keys}
    status = site.checkout.raftdjango("status")
    assert status.status == 0, status.output
    assert site.status()["health"]["survives"] == 0


def test_one_server_is_updated(site: GrowingShop) -> None:
    site.add_task("pay_in_cash")
    site.commit_new_version()

    with raftnodes_keep_running(site.hosts):
        site.deploy()

    # The raftnode checks this login in its sandbox, with a later release than its own.
    host = site.hosts[0]
    host.run(f"mysite-manage shell -c {shlex.quote(CREATE_STAFF_USER)}")
    response = requests.get(
        f"https://{host.address}:7001/raft/v1/metrics",
        auth=("boss", "right"),
        verify=authority_file(host),
        timeout=TIMEOUT_S,
    )
    assert response.status_code == 200, response.text


def test_two_servers_are_added(site: GrowingShop) -> None:
    site.grow()

    assert site.status()["health"]["survives"] == 1


def test_new_task_is_sent_during_the_rollout(site: GrowingShop) -> None:
    site.grow()
    site.add_task("pay_by_card")
    site.commit_new_version()

    with raftnodes_keep_running(site.hosts):
        assert CUTOVER_PLAN not in site.deploy()


def test_required_field_is_added(site: GrowingShop) -> None:
    site.grow()
    checkout = site.checkout
    checkout.append("shop/orders/models.py", "    is_gift = models.BooleanField(default=False)")
    checkout.run("python manage.py makemigrations orders")
    site.commit_new_version()

    with raftnodes_keep_running(site.hosts):
        assert CUTOVER_PLAN in site.deploy()

    assert "is_gift" in site.about()["columns"]


def test_hotfix_skips_a_server_that_never_runs_its_old_code_again(site: GrowingShop) -> None:
    site.grow()
    *running, skipped = site.hosts
    # A task without `acks_late` would be lost with its worker.
    with site.clients.not_ordering():
        site.assert_no_write_is_lost()
        site.route_to(running)
        with site.clients.tolerating_failures():
            skipped.power_off()
            wait_until(lambda: site.leader() in running, "a running leader")
    site.add_task("pay_by_invoice")
    site.commit_new_version()

    with raftnodes_keep_running(running):
        result = site.checkout.deploy("--skip", skipped.name)
        assert result.status == 0, result.output

    def served_version() -> int | None:
        with suppress(requests.ConnectionError):
            if response := site.request(skipped, "/about/"):
                return response.json()["version"]
        return None

    skipped.power_on()
    assert wait_until(served_version, f"the first page from {skipped}") == site.version
    site.clients.use(site.addresses(site.hosts))
    skipped.wait_until_booted()
    for _ in range(20):
        site.clients.wait_for_writes(2)
        assert served_version() == site.version

    # The next deploy brings the skipped server up to date.
    with raftnodes_keep_running(site.hosts):
        site.deploy()

    site.assert_tasks_run()
