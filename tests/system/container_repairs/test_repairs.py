"""Commands stop and start the services of a container, which keeps running."""

import os
import re
import shutil
import signal
from contextlib import closing, contextmanager

import pytest

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.container_repairs.site import Site

pytestmark = pytest.mark.cluster

RECOVER = re.compile(r"run '(raftdjango recover)'")


@pytest.fixture
def node(tmp_path):
    with closing(Site(tmp_path, 1)) as site:
        site.start()
        site.nodes[0].write("kept")
        yield site.nodes[0]


@pytest.fixture
def three(tmp_path):
    with closing(Site(tmp_path, 3, RAFTDJANGO_LINGER_S="600")) as site:
        site.start()
        site.nodes[0].write("kept")
        yield site


def wait_for_status(node, pattern):
    def search():
        return re.search(pattern, node.attempt("raftdjango status")[1], re.DOTALL)

    return wait_until(search, f"{pattern} in the status of {node.name}", pause_s_min=2)


@contextmanager
def unanswered_repair(node):
    """Leave `set-aside` at its own question, while the services are stopped."""
    keyboard, terminal = os.openpty()
    with node.spawn("set-aside", "--all", stdin=terminal) as process:
        try:
            os.write(keyboard, b"y\n")
            assert any("will be moved" in line for line in process.stdout)
            yield process
        finally:
            process.kill()
            os.close(keyboard)
            os.close(terminal)


def test_the_status_leads_out_of_the_loss_of_two_volumes(three):
    survivor, *lost = three.nodes
    for node in lost:
        node.close()
        shutil.rmtree(node.volume)
    for node in lost:
        node.start()
    for node in lost:
        status = wait_for_status(node, RECOVER.pattern + " in the container of n1").string
        assert "--join" not in status
    advice = wait_for_status(survivor, RECOVER.pattern + ".*empty DATA_DIR")
    assert "nothing needs to be done" not in advice.string
    output = survivor.run(f"{advice[1]} --yes")
    assert "running without their data: n2, n3" in output
    assert "Turn off" not in output
    assert "join the new cluster by themselves" in output
    assert "The services are running again." in output
    survivor.write("later")
    wait_for_status(lost[0], "^Healthy: The cluster can survive the loss of 1 more")
    for node in three.nodes:
        node.wait_until_healthy()
        assert node.read() == ["kept", "later"]
        assert "Restoring" not in node.log.read_text()


def test_stop_keeps_the_bucket_and_start_resumes(node):
    assert "site will be unavailable" in node.run("raftdjango stop", status=1)
    markers = node.site.markers()
    assert "run 'raftdjango start'" in node.run("raftdjango stop --yes")
    # A platform that restarts unhealthy containers would interrupt a repair.
    node.wait_for_health((200, "maintenance"))
    wait_until(lambda: node.site.markers() - markers, "a new marker")
    node.close()
    markers = node.site.markers()
    node.start()
    node.wait_for_log("Nothing is running")
    node.wait_for_health((200, "maintenance"))
    wait_until(lambda: node.site.markers() - markers, "a marker of the restarted container")
    assert "The services are stopped." in node.run("raftdjango vacuum")
    assert "'raftdjango start'" in node.run("raftdjango status", status=2)
    node.run("raftdjango start")
    assert node.read() == ["kept"]


@pytest.mark.slow
def test_the_services_return_after_a_killed_repair(node):
    with unanswered_repair(node):
        assert not node.is_healthy()
    node.wait_until_healthy()
    assert node.read() == ["kept"]


@pytest.mark.slow
def test_repairs_of_a_single_node(node):
    assert "nothing to recover" in node.run("raftdjango recover --yes", status=1)
    assert "running again" in node.run("raftdjango vacuum --yes")
    node.run("raftdjango restart --yes")
    assert node.log.read_text().count("Starting web.") == 3
    node.run("raftdjango clone missing.sqlite3 --yes", status=1)
    node.wait_until_healthy()
    # If the empty node started, it would restore the archive over the operator's repair.
    assert "The services are stopped." in node.run("raftdjango set-aside --all --yes")
    assert "This cluster has no data." in node.run("raftdjango start", status=1)
    node.run("raftdjango stop --yes")


@pytest.mark.slow
def test_a_signal_lets_a_repair_finish(node):
    with unanswered_repair(node):
        node.process.send_signal(signal.SIGTERM)
        assert "another command" in node.run("raftdjango start", status=1)
        assert node.process.poll() is None
    assert node.process.wait(TIMEOUT_S) == 0
    assert "only a container" in node.run("raftdjango start", status=2)


@pytest.mark.slow
def test_an_idle_container_stays_stopped_after_a_repair(node):
    node.close()
    markers = node.site.markers()
    node.start(RAFTDJANGO_IDLE="1")
    node.wait_for_log("Nothing is running")
    assert "The services are stopped." in node.run("raftdjango recover --yes")
    assert node.site.markers() == markers
    assert "manage raftnode" in node.run("raftdjango start --raftnodes-only", status=2)
    node.run("raftdjango start")
    assert node.read() == ["kept"]


@pytest.mark.slow
def test_a_node_is_repaired_while_the_others_serve(three):
    first, second, third = three.nodes
    assert "running again" in third.run("raftdjango set-aside --all --yes")
    assert third.read() == ["kept"]
    wait_for_status(first, "^Healthy")
    third.run("raftdjango stop")
    wait_for_status(second, "n3 is down")
    assert third.health() is None
    assert "The majority needs this node" in second.run("raftdjango stop", status=1)
    second.process.send_signal(signal.SIGTERM)
    second.wait_for_log("The majority needs this node")
    second.run("raftdjango stop --yes")
    assert second.process.wait(TIMEOUT_S) == 0
    third.run("raftdjango start")
    third.wait_until_healthy()
    third.write("later")
