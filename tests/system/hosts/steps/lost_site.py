"""One command rebuilds a site from its archive and the secrets that its first deploy has saved."""

from __future__ import annotations

from tests.system.hosts.deployment import environment
from tests.system.hosts.quiet_shop import SECRETS_FILE, QuietShop


def test_site_is_restored_onto_empty_machines(site: QuietShop) -> None:
    secret = environment(site.hosts[0])["RAFTDJANGO_SECRET"]
    site.wait_until_archived()
    for host in site.hosts:
        site.replace_with_empty_machine(host)

    assert "--env-file" in site.type(None, "raftdjango restore latest", status=1)
    site.type(None, f"raftdjango restore latest --env-file ~/{SECRETS_FILE}")

    site.wait_until_healthy()
    site.assert_tasks_run()
    assert environment(site.hosts[0])["RAFTDJANGO_SECRET"] == secret
