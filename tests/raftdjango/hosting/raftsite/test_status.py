import fcntl

import pytest
from django.core.management import CommandError

from tests.raftdjango.hosting.raftsite.machines import NEW, OLD, run

pytestmark = pytest.mark.needs("ssh")


def test_a_healthy_site_is_shown_while_a_deploy_has_the_lock(hosts, capfd):
    with (hosts[0].root / "run/shop.deploy.lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        run("status")
    assert capfd.readouterr().out == (
        f"n1: Release {OLD}.\nn2: Release {OLD}.\n\nThe cluster, as seen from n1:\nHealthy on n1\n"
    )


def test_the_problems_of_each_machine_are_shown(hosts, capfd):
    hosts[0].go_down()
    hosts[1].write("states/shop-celery.service", "inactive")
    hosts[1].write("states/shop-backup.service", "failed")
    hosts[1].write("var/lib/shop.maintenance", "A migration failed.\n")
    with pytest.raises(CommandError, match="problems shown above"):
        run("status")
    assert capfd.readouterr().out.splitlines()[:5] == [
        "n1: This machine is unavailable.",
        f"n2: Release {OLD}.",
        "n2: shop-backup.service has failed.",
        "n2: shop-celery.service is stopped.",
        "n2: This machine is in maintenance. A migration failed.",
    ]


def test_an_unhealthy_cluster_is_an_error(hosts):
    hosts[0].on_manage("exit 1")
    with pytest.raises(CommandError, match="problems shown above"):
        run("status", "--node=n1")


def test_the_latest_release_comes_first_although_a_machine_missed_it(hosts, capfd):
    hosts[1].install(NEW, {"release": {"description": "commit 1234567"}})
    run("releases")
    assert capfd.readouterr().out.splitlines() == [
        f"{NEW}  current on n2  commit 1234567",
        f"{OLD}  current on n1; retained on n2",
    ]
