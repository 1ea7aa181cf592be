"""A deploy upgrades raftdjango on a site that already has a proxy."""

from __future__ import annotations

import re

from raftdjango import __version__
from raftdjango.settings.site_defaults import LATEST_DEFAULTS
from raftdjango.wire.releases import is_at_least
from tests.system.hosts.deployment import (
    PROXY,
    EarlierSite,
    Site,
    nothing_restarts,
    proxies_are_undisturbed,
    runs_current_caddy,
)
from tests.system.hosts.host import Host


def runs_current_raftdjango(host: Host) -> bool:
    script = "mysite-manage shell -c 'import raftdjango; print(raftdjango.__version__)'"
    return __version__ in host.run(script)


def proxy_services(host: Host) -> list[str]:
    units = host.run("systemctl list-units --all --plain --no-legend 'mysite-proxy*.service'")
    return [line.split()[0] for line in units.splitlines()]


def test_commands_work_before_the_machines_are_upgraded(site: EarlierSite) -> None:
    site.checkout.run("git restore --source=earlier mysite")
    site.hosts[0].run("systemctl start mysite-backup")

    assert "Healthy" in site.type(None, "raftdjango status")
    assert "note" in site.type(None, "raftdjango history").lower()
    if is_at_least(site.release, "0.7"):
        assert "raftdjango restore --run" in site.type(None, "raftdjango backups")
        return
    # The machines' release does not have the subcommands that these two commands call.
    assert "raftdjango deploy" in site.type(None, "raftdjango backups", status=1)
    with nothing_restarts(site):
        error = site.type(None, "raftdjango restore latest", status=1)
    advice = re.search(r"raftdjango manage .*", error)[0]
    # Without a terminal, the command stops after its preview.
    assert "Replace these databases" in site.type(None, f"{advice} < /dev/null", status=1)


def test_site_is_upgraded_with_its_earlier_settings(site: Site) -> None:
    checkout = site.checkout
    checkout.run("git restore --source=earlier mysite")
    site.commit_new_version()

    with proxies_are_undisturbed(site):
        site.deploy()

    for host in site.hosts:
        assert runs_current_raftdjango(host)
        assert not runs_current_caddy(host)
    site.assert_tasks_run()
    # The next step commits the current settings, if they differ.
    checkout.run("git restore --source=HEAD~ mysite")


def test_site_opts_in_to_the_new_defaults_and_is_rolled_back(site: EarlierSite) -> None:
    checkout = site.checkout
    settings = checkout.settings_file
    checkout.replace(settings, "ssh_user=", f'defaults="{LATEST_DEFAULTS}", ssh_user=')
    checkout.replace(settings, 'RAFTDJANGO["DEPLOY"]["WORKERS"] = 2', site.lab.caddy_setting)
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
        assert not runs_current_raftdjango(host)
        assert proxy_services(host) == [PROXY]
    site.wait_until_healthy()
    site.assert_tasks_run()
