"""A site that release 0.5 has installed keeps its hosting, until its settings ask for the proxy."""

from __future__ import annotations

from raftdjango import __version__
from raftdjango.wire.releases import OLDEST_SUPPORTED, upgrade_path
from tests.system.hosts.deployment import CUTOVER_PLAN, PROXY, nothing_restarts
from tests.system.hosts.earlier_sites import LEGACY_RELEASE, LegacySite

DATA_MIGRATION = """\
from django.db import migrations


def publish_nothing(apps, schema_editor):
    apps.get_model("notes", "Note").objects.filter(key="").update(published=True)


class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [migrations.RunPython(publish_nothing)]
"""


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
        result = site.checkout.deploy()

    assert result.status == 1, result.output
    assert f"pin raftdjango {upgrade_path(LEGACY_RELEASE)[0]}" in result.output

    upgrade_to_the_oldest_supported_release(site)

    (version,) = site.installed_versions()
    assert version.startswith(f"{OLDEST_SUPPORTED}.")
    assert_hosting_is_unchanged(site)


def test_site_keeps_its_hosting_with_its_earlier_settings(site: LegacySite) -> None:
    upgrade_to_the_oldest_supported_release(site)
    site.checkout.append("notes/migrations/0002_publish_nothing.py", DATA_MIGRATION)
    site.commit_new_version()

    output = site.deploy()

    assert "Applying notes.0002_publish_nothing" in output
    assert CUTOVER_PLAN not in output
    assert site.installed_versions() == {__version__}
    assert_hosting_is_unchanged(site)
    site.assert_tasks_run()

    with nothing_restarts(site):
        rollback = site.checkout.raftsite("rollback", site.first_release, "--yes")

    assert rollback.status == 1, rollback.output
    assert f"raftdjango {LEGACY_RELEASE}" in rollback.output


def test_proxy_takes_over_when_the_settings_ask(site: LegacySite) -> None:
    upgrade_to_the_oldest_supported_release(site)
    if site.installed_versions() != {__version__}:
        site.deploy()
    checkout = site.checkout
    checkout.uses_raftctl = False
    assert "raftdjango.toml" in checkout.deploy().output
    checkout.append("raftdjango.toml", '[sites.production]\nsettings = "mysite.production"')
    checkout.append("mysite/production.py", 'RAFTDJANGO["DEPLOY"]["LEGACY"] = False')
    checkout.append("mysite/production.py", 'RAFTDJANGO["DEPLOY"]["READMIT_S"] = 5')
    site.commit_new_version()

    site.deploy()

    assert_proxies_serve_the_site(site)
    site.assert_tasks_run()
    # The current settings call `configure_production()`, and name the load balancer.
    site.use_current_settings()
    checkout.replace("requirements.txt", "whitenoise\n", "")
    site.commit_new_version()

    site.deploy()

    assert_proxies_serve_the_site(site)
    site.assert_databases_are_identical()
