"""A site that release 0.5 has installed is converted with 0.9, and then upgraded."""

from __future__ import annotations

from raftdjango import __version__
from raftdjango.formats.wire.releases import OLDEST_SUPPORTED, upgrade_path
from tests.system.hosts import network
from tests.system.hosts.deployment import PROXY, current_release, nothing_restarts
from tests.system.hosts.earlier_sites import LEGACY_RELEASE, LegacySite

CONVERSION = """
RAFTDJANGO["DEPLOY"]["LEGACY"] = False
RAFTDJANGO["DEPLOY"]["READMIT_S"] = 5
RAFTDJANGO["DEPLOY"]["CADDY"] = "system"  # The machines cannot download the pinned Caddy.
"""
BALANCER = f'RAFTDJANGO["DEPLOY"]["BALANCER"] = ["{network.ADDRESS}"]'


def assert_proxies_serve_the_site(site: LegacySite) -> None:
    for host in site.hosts:
        assert site.request(host, "/raft/proxy").text == f"mysite {host.name}"
        assert site.get(host, "/visitor/")["scheme"] == "https"
        assert host.run("systemctl is-active caddy", check=False) == "inactive"
    assert site.lab.authority.orders() == 0


def assert_hosting_is_unchanged(site: LegacySite) -> None:
    for host in site.hosts:
        assert not host.path(f"/etc/systemd/system/{PROXY}").exists()
        assert not host.path("/usr/bin/caddy").exists()
        assert "gunicorn" in host.run("/srv/mysite/current/.venv/bin/python -m pip list")


def upgrade_to_the_oldest_supported_release(site: LegacySite) -> None:
    """Deploy with each release that the site cannot skip, unless that has been done."""
    (version,) = site.installed_versions()
    for release in upgrade_path(version):
        site.use_raftdjango(release)
        site.commit_new_version()
        site.deploy()
        site.use_raftdjango(None)
        site.checkout.commit("Use the current raftdjango")


def test_unsupported_release_is_upgraded_as_the_error_advises(site: LegacySite) -> None:
    with nothing_restarts(site):
        assert '"To upgrade" in the changelog' in site.checkout.deploy().output
        site.remove_nightly_tasks()
        result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert f"pin raftdjango {upgrade_path(LEGACY_RELEASE)[0]}" in result.output

    upgrade_to_the_oldest_supported_release(site)

    (version,) = site.installed_versions()
    assert version.startswith(f"{OLDEST_SUPPORTED}.")
    assert_hosting_is_unchanged(site)


def test_legacy_site_is_converted_and_upgraded_as_the_error_advises(site: LegacySite) -> None:
    upgrade_to_the_oldest_supported_release(site)
    site.remove_nightly_tasks()
    checkout = site.checkout
    legacy_release = current_release(site.hosts[0]).name
    with nothing_restarts(site):
        result = checkout.deploy()

    assert result.status == 1, result.output
    assert "Convert the site with raftdjango 0.9 first" in result.output
    assert_hosting_is_unchanged(site)

    site.use_raftdjango("0.9")
    checkout.append("mysite/production.py", CONVERSION)
    site.commit_new_version()
    site.deploy()
    site.use_raftdjango(None)
    checkout.append("mysite/production.py", BALANCER)
    site.commit_new_version()
    site.deploy()

    assert site.installed_versions() == {__version__}
    assert_proxies_serve_the_site(site)
    site.assert_tasks_run()

    with nothing_restarts(site):
        rollback = checkout.raftdjango("rollback", legacy_release, "--yes")

    assert rollback.status == 1, rollback.output
    assert "before the site was converted" in rollback.output

    # The current settings call `configure_production()`, and name the load balancer.
    site.use_current_settings()
    checkout.replace("requirements.txt", "whitenoise\n", "")
    site.commit_new_version()

    site.deploy()

    assert_proxies_serve_the_site(site)
    site.assert_databases_are_identical()
