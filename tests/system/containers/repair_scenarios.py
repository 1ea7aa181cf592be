"""Repairs work through `exec`, which runs them as root, while the container stays up.

`tests/system/container_repairs` checks more cases, with plain processes instead of containers.
"""

import re

import pytest

from tests.support.waiting import wait_until

NODES = ("n1", "n2", "n3")
pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow"),  # botocore
]


def test_stop_vacuum_and_start(site):
    container = site.start("first").wait()
    site.write_to(container)
    container.run("raftdjango stop --yes")
    wait_until(lambda: container.health() == "maintenance", "the maintenance page")
    assert not re.search("raftnode|celery|wsgi", str(container.processes()))
    assert "The services are stopped." in container.run("raftdjango vacuum")
    container.run("raftdjango start")
    site.write_to(container)
    site.verify(container)
    assert container.run("find /data -not -user app") == ""
    container.stop()


def test_status_leads_out_of_the_loss_of_two_volumes(site):
    nodes = [site.start_node("first", node) for node in NODES]
    site.write_to(*(container.wait() for container in nodes))
    survivor = nodes[0]
    survivor.wait_until_redundant()
    site.verify(survivor)
    for node in NODES[1:]:
        site.lose_volume(node)
    empty = [site.start_node("first", node) for node in NODES[1:]]

    def find_advice():
        return re.search(r"run '(raftdjango recover)'.*empty DATA_DIR", survivor.status())

    command = wait_until(find_advice, "the advice to recover", pause_s_min=2)[1]
    assert "The services are running again." in survivor.run(f"{command} --yes")
    site.write_to(survivor, *(container.wait() for container in empty))
    survivor.wait_until_redundant()
    for container in (survivor, *empty):
        site.verify(container)
        assert "Restoring" not in container.log()
