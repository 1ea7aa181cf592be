"""A site that release 0.5 has installed keeps its hosting, until its settings ask for the proxy."""

from __future__ import annotations

from tests.system.hosts.deployment import CUTOVER_PLAN, PROXY, Site

DATA_MIGRATION = """\
from django.db import migrations


def publish_nothing(apps, schema_editor):
    apps.get_model("notes", "Note").objects.filter(key="").update(published=True)


class Migration(migrations.Migration):
    dependencies = [("notes", "0001_initial")]
    operations = [migrations.RunPython(publish_nothing)]
"""


def assert_proxies_serve_the_site(site: Site) -> None:
    for host in site.hosts:
        assert site.request(host, "/raft/proxy").text == f"mysite {host.name}"
        assert site.get(host, "/visitor/")["scheme"] == "https"
        assert host.run("systemctl is-active caddy", check=False) == "inactive"
    assert site.lab.authority.orders() == 0


def test_site_keeps_its_hosting_with_its_earlier_settings(site: Site) -> None:
    # The rejected settings in `data_paths.py` ask for the proxy, so their deploy installs Caddy.
    for host in site.hosts:
        host.run("dpkg --purge caddy")
    checkout = site.checkout
    checkout.uses_raftctl = True
    checkout.run("git restore --source=earlier mysite")
    checkout.append("requirements.txt", "whitenoise")
    checkout.append("notes/migrations/0002_publish_nothing.py", DATA_MIGRATION)
    site.commit_new_version()

    output = site.deploy()

    assert "Applying notes.0002_publish_nothing" in output
    assert CUTOVER_PLAN not in output
    for host in site.hosts:
        assert not host.path(f"/etc/systemd/system/{PROXY}").exists()
        assert not host.path("/usr/bin/caddy").exists()
        assert "gunicorn" in host.run("/srv/mysite/current/.venv/bin/python -m pip list")
    site.assert_tasks_run()


def test_proxy_takes_over_when_the_settings_ask(site: Site) -> None:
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
    checkout.run("git restore --source=earlier~ mysite requirements.txt")
    checkout.commit("Use configure_production(), and name the balancer")
