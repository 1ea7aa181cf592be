"""A deploy upgrades raftdjango on a site that already has a proxy."""

from __future__ import annotations

from raftdjango import __version__
from tests.system.hosts.deployment import (
    PROXY,
    SERVICES,
    invocations,
    proxies_are_undisturbed,
    runs_current_caddy,
)
from tests.system.hosts.earlier_sites import SYSTEM_CADDY, UpgradedSite
from tests.system.hosts.host import Host
from tests.system.hosts.procedures import advised


def proxy_services(host: Host) -> list[str]:
    units = host.run("systemctl list-units --all --plain --no-legend 'mysite-proxy*.service'")
    return [line.split()[0] for line in units.splitlines()]


def upgrade(site: UpgradedSite) -> None:
    """Deploy the current raftdjango with the earlier settings, unless that has been done."""
    if site.installed_versions() != {__version__}:
        site.commit_new_version()
        with proxies_are_undisturbed(site):
            site.deploy()


def test_commands_work_before_the_machines_are_upgraded(site: UpgradedSite) -> None:
    assert "Healthy" in site.type(None, "raftdjango status")
    assert "n1" in site.type(None, "raftdjango members")
    assert "Saved a backup" in site.type(None, "raftdjango backup")
    for name in ("history", "backups"):
        assert "To upgrade the machines" in site.type(None, f"raftdjango {name}", status=1)


def test_services_are_stopped_started_and_restarted(site: UpgradedSite) -> None:
    host = site.hosts[1]
    site.type(None, f"raftdjango stop --node {host.name}")
    site.clients.wait_for_writes(10)
    site.clients.assert_no_failures()
    site.route_to(site.others(host))
    host.reboot()
    assert host.run(f"systemctl is-active {' '.join(SERVICES)}", check=False).count("inactive") == 5
    assert site.request(host, "/about/").ok
    status = site.type(None, "raftdjango status", status=1)
    site.type(None, advised(status, "start"))

    before = {item for host in site.hosts for item in invocations(host).values()}
    site.type(None, "raftdjango restart")
    assert all(before.isdisjoint(invocations(host).values()) for host in site.hosts)
    site.clients.assert_no_failures()

    with site.clients.tolerating_failures():
        output = site.type(None, "raftdjango stop")
        for host in site.hosts:
            response = site.request(host, "/about/")
            assert response.status_code == 503
            assert "<h1>" in response.text  # The earlier release has its own wording.
        site.type(None, advised(output, "start"))
        site.wait_until_healthy()
    site.assert_tasks_run()


def test_site_is_upgraded_with_its_earlier_settings(site: UpgradedSite) -> None:
    upgrade(site)

    assert site.installed_versions() == {__version__}
    assert not any(runs_current_caddy(host) for host in site.hosts)
    site.assert_tasks_run()
    site.assert_databases_are_identical()


def test_site_gets_a_current_caddy_and_is_rolled_back(site: UpgradedSite) -> None:
    upgrade(site)
    site.use_current_settings()
    checkout = site.checkout
    settings = checkout.settings_file
    checkout.replace(settings, SYSTEM_CADDY, site.lab.caddy_setting)
    site.commit_new_version()

    assert "cannot be steered" not in site.deploy()

    for host in site.hosts:
        assert runs_current_caddy(host)
        assert proxy_services(host) == [PROXY]
    site.assert_tasks_run()

    rollback = checkout.raftdjango("rollback", site.first_release, "--yes")

    assert rollback.status == 0, rollback.output
    for host in site.hosts:
        assert site.get(host, "/about/")["version"] == 1
        assert proxy_services(host) == [PROXY]
    assert __version__ not in site.installed_versions()
    site.wait_until_healthy()
    site.assert_tasks_run()
    site.assert_databases_are_identical()
