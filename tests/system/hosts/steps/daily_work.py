"""The everyday commands, as a script runs them while visitors use the site."""

from __future__ import annotations

import stat

from tests.system.hosts.deployment import current_release, environment
from tests.system.hosts.shop import ShopSite
from tests.system.hosts.waiting import wait_until


def run(site: ShopSite, *arguments: str) -> str:
    result = site.checkout.raftdjango(*arguments)
    assert result.status == 0, result.output
    return result.output


def test_status_logs_releases_and_a_management_command(site: ShopSite) -> None:
    def is_healthy() -> bool:
        result = site.checkout.raftdjango("status")
        return result.status == 0 and "Healthy" in result.output

    # The recorded results of the health checks may still show an earlier deploy.
    wait_until(is_healthy, "a healthy site")
    assert current_release(site.hosts[0]).name in run(site, "releases")
    logs = run(site, "logs", "--service=web", "--lines=1000")
    for host in site.hosts:
        assert host.name in logs

    run(site, "manage", "--node=n2", "heartbeat", "it's $HOME")

    assert set(wait_until(lambda: site.heartbeats("it's $HOME", site.version), "the row")) == {"n2"}


def test_secrets_are_exported_to_a_private_file(site: ShopSite) -> None:
    path = site.lab.laptop.home / "secrets.env"
    secret = environment(site.hosts[0])["RAFTDJANGO_SECRET"]

    assert secret not in run(site, "secrets", str(path))

    assert secret in path.read_text()
    assert stat.S_IMODE(path.stat().st_mode) == 0o600


def test_backup_is_downloaded_and_imported(site: ShopSite) -> None:
    directory = site.lab.laptop.home / "backup"
    # The import discards everything that is written after the backup.
    with site.clients.not_ordering():
        site.assert_no_write_is_lost()
        run(site, "backup", str(directory))
        site.hosts[0].run("mysite-manage heartbeat discarded")

        run(site, "import", str(directory), "--replace", "--yes", "--run-tasks")

        site.wait_until_healthy()
    assert site.heartbeats("discarded", site.version) == {}
    for host in site.hosts:
        assert list(host.path("/var/lib/mysite.transfers").glob("*")) == []
    site.assert_tasks_run()
    site.assert_databases_are_identical()
