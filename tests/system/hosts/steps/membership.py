"""Replace, add and remove machines. These steps change the site's addresses, so they run last."""

from __future__ import annotations

from tests.system.hosts.procedures import ManualSite, printed
from tests.system.hosts.waiting import wait_until

REPLACE = "guides/machines#Replace a lost machine"
REMOVE = "guides/machines#Remove a machine"


def deploy_change(site: ManualSite, old: str, new: str) -> None:
    site.checkout.replace("mysite/production.py", old, new)
    site.checkout.commit("Change the machines")
    site.type(None, printed(REPLACE, "raftdjango deploy"))
    site.wait_until_healthy()

    def voter_addresses() -> set[str]:
        return {member["address"] for member in site.status()["members"] if member["voter"]}

    expected = {f"https://{host.address}:7001" for host in site.hosts}
    wait_until(lambda: voter_addresses() == expected, "all machines to be voters")


def test_lost_machine_is_replaced_at_another_address(site: ManualSite) -> None:
    lost = site.hosts[1]
    replacement = site.boot_spare_machine()
    site.discard(lost)
    site.hosts.append(replacement)
    wait_until(lambda: site.status()["health"]["state"] == "degraded", "a degraded cluster")
    assert "Degraded" in site.type(None, printed(REPLACE, "raftdjango status"), status=1)

    deploy_change(site, f'"{lost.address}"', f'"{replacement.address}"')


def test_machine_is_added_and_removed_and_its_id_is_reused(site: ManualSite) -> None:
    added = site.boot_spare_machine()
    site.hosts.append(added)
    without_n4 = "machines={"
    with_n4 = f'machines={{"n4": "{added.address}", '
    deploy_change(site, without_n4, with_n4)

    site.type(None, printed(REMOVE, "raftdjango remove"))
    wait_until(lambda: "n4" not in site.hosts[0].run("mysite-manage raftctl status"), "the removal")
    site.discard(added)
    deploy_change(site, with_n4, without_n4)

    site.hosts.append(site.boot_spare_machine())
    site.type(None, printed(REMOVE, "raftdjango add").replace("10.0.0.4", added.address))
    deploy_change(site, without_n4, with_n4)
