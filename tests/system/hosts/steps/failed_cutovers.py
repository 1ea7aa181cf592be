"""Cutovers in which a migration or the new code fails, or which a machine misses."""

from __future__ import annotations

from tests.system.hosts import faults
from tests.system.hosts.clients import is_maintenance_page
from tests.system.hosts.shop import ShopSite
from tests.system.hosts.waiting import wait_until


def assert_in_maintenance(site: ShopSite) -> None:
    for host in site.hosts:
        response = site.request(host, "/about/")
        assert is_maintenance_page(response), (host, response.status_code, response.text)
        assert host.run("systemctl is-active mysite-celery", check=False) != "active"


def wait_for_alert(site: ShopSite, text: str, earlier_count: int) -> None:
    def bodies() -> list[str]:
        alerts = site.lab.mail_server.alerts()[earlier_count:]
        return [" ".join(alert.get_body(["plain"]).get_content().split()) for alert in alerts]

    wait_until(lambda: any(text in body for body in bodies()), f"an alert that contains {text}")


def test_migration_raises_before_and_after_another_has_been_applied(site: ShopSite) -> None:
    before = site.about()
    site.change_unit(2, hook="first")
    site.change_unit(3, hook="second")
    site.commit_new_version()

    with faults.failing("first"):
        result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert "The test has made first fail." in result.output
    assert [site.get(host, "/about/") for host in site.hosts] == [before] * 3
    site.wait_until_healthy()
    site.assert_no_write_is_lost()

    alert_count = len(site.lab.mail_server.alerts())
    with site.clients.allowing_maintenance():
        with faults.failing("second"):
            result = site.checkout.deploy()

        assert result.status == 1, result.output
        assert "The test has made second fail." in result.output
        assert "raftdjango deploy" in result.output
        assert_in_maintenance(site)
        wait_for_alert(site, "raftdjango deploy", alert_count)

        site.deploy()

    assert site.about()["migrations"] == site.migrations()


def test_code_fails_after_its_migration_and_is_rolled_back(site: ShopSite) -> None:
    before = site.about()
    site.change_unit(2)
    site.checkout.replace("shop/orders/views.py", "objects.count()", "objects.total()")
    site.commit_new_version()

    alert_count = len(site.lab.mail_server.alerts())
    with site.clients.allowing_maintenance():
        result = site.checkout.deploy()

        assert result.status == 1, result.output
        assert "raftdjango rollback" in result.output
        assert_in_maintenance(site)
        wait_for_alert(site, "raftdjango rollback", alert_count)

        offer = site.checkout.raftdjango("rollback", "--yes")

        assert offer.status == 1, offer.output
        assert "--reverse-migrations" in offer.output
        assert_in_maintenance(site)

        rollback = site.checkout.raftdjango("rollback", "--yes", "--reverse-migrations")

        site.revert()
        site.assert_deployed(rollback)
    assert site.about() == before


def test_skipped_machine_neither_serves_nor_writes_with_its_old_code(site: ShopSite) -> None:
    skipped = site.hosts[0]
    with site.expecting_loss_of(skipped):
        site.power_off(skipped)
    assert site.checkout.raftdjango("status").status != 0
    assert site.checkout.raftdjango("manage", "heartbeat", "laptop").status == 0
    site.change_unit(2)
    site.commit_new_version()

    result = site.checkout.deploy("--skip", skipped.name)

    assert result.status == 0, result.output

    skipped.power_on()
    skipped.wait_until_booted()
    wait_until(lambda: "retired" in site.request(skipped, "/raft/health").text, "the retirement")
    wait_until(lambda: site.request(skipped, "/about/").ok, f"{skipped} to pass its visitors on")

    assert site.get(skipped, "/about/")["version"] == site.version
    assert "Nothing was written" in skipped.run("mysite-manage heartbeat old 2>&1", check=False)
    site.clients.use(site.addresses(site.hosts))
    site.clients.wait_for_writes(30)
    site.assert_no_write_is_lost()

    site.deploy()
