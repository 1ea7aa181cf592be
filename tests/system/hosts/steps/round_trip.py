"""A site that an earlier release's `init` has set up needs no new settings."""

from __future__ import annotations

from raftdjango import __version__
from tests.system.hosts.deployment import current_release, proxies_are_undisturbed
from tests.system.hosts.earlier_sites import EarlierShop


def assert_works(site: EarlierShop) -> None:
    site.clients.assert_no_failures()
    site.assert_tasks_run()
    site.assert_no_write_is_lost()
    site.assert_databases_are_identical()


def test_shop_is_upgraded_and_rolled_back_without_new_settings(site: EarlierShop) -> None:
    checkout = site.checkout
    earlier_release = current_release(site.hosts[0])
    earlier_versions = site.installed_versions()
    assert __version__ not in earlier_versions
    site.require_current_raftdjango()
    site.commit_new_version()
    assert checkout.run("git diff --name-only HEAD~ -- config raftdjango.toml") == ""

    with proxies_are_undisturbed(site):
        site.deploy()

    assert site.installed_versions() == {__version__}
    assert_works(site)

    with proxies_are_undisturbed(site):
        rollback = checkout.raftdjango("rollback", "--yes")
        site.revert()
        site.assert_deployed(rollback)

    assert {current_release(host) for host in site.hosts} == {earlier_release}
    assert site.installed_versions() == earlier_versions
    assert_works(site)
