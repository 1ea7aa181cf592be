"""A deploy upgrades raftdjango on a site that already has a proxy."""

from __future__ import annotations

from raftdjango import __version__
from tests.system.hosts.deployment import Site, proxies_are_undisturbed


def test_site_is_upgraded_with_its_earlier_settings(site: Site) -> None:
    checkout = site.checkout
    checkout.run("git restore --source=earlier mysite")
    site.commit_new_version()

    with proxies_are_undisturbed(site):
        site.deploy()

    script = "mysite-manage shell -c 'import raftdjango; print(raftdjango.__version__)'"
    for host in site.hosts:
        assert __version__ in host.run(script)
    site.assert_tasks_run()
    # The next step commits the current settings, if they differ.
    checkout.run("git restore --source=HEAD~ mysite")
