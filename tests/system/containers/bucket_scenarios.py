"""Confirm with real containers what `tests/support/simulated_containers` checks in many orders."""

from __future__ import annotations

import re
import signal

import pytest

from raftdjango import __version__
from tests.support.waiting import wait_until
from tests.system.containers.engine import cli

NODES = ("n1", "n2", "n3")
RESTORED = "The site was restored automatically"
pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow"),  # botocore
]


@pytest.fixture(autouse=True)
def _short_watch(site):
    site.variables["SHORT_WATCH"] = "1"


def write_and_archive(site, *containers):
    site.write_to(*containers)
    site.stop_writing()
    containers[0].run("raftdjango restore now --dry-run")


def start_and_kill(site):
    """Return a stopped container whose writes have all been archived."""
    container = site.start("first").wait()
    write_and_archive(site, container)
    container.kill()
    return container


def markers(site):
    return {name for name in site.stored_files() if "/_markers/" in name}


def wait_for_email(container, subject):
    wait_until(lambda: subject in " ".join(container.emails()), "the email", pause_s_min=1)


def test_three_lost_nodes_restore_themselves(site):
    nodes = [site.start_node("first", node) for node in NODES]
    assert nodes[0].wait().post("write", key="upload", upload="") == 201
    write_and_archive(site, *(container.wait() for container in nodes))
    assert not any("serves no visitors" in item.log().partition("has formed")[2] for item in nodes)
    for node in NODES:
        site.lose_volume(node)
    nodes = [site.start_node("first", node) for node in NODES]
    for container in nodes:
        container.wait_for_log("will be restored automatically")
        assert container.health() in {None, "maintenance"}
    site.verify(nodes[1].wait(600))
    assert nodes[2].wait().get("file?key=upload").text == "upload"
    status = " ".join(nodes[2].run("raftdjango status", status=1).split())
    assert re.search(r"restored automatically.* Any writes after 20\d\d-", status)
    wait_until(lambda: any(item.emails() for item in nodes), "the email", pause_s_min=1)
    write_and_archive(site, *nodes)
    (subject,) = [subject for container in nodes for subject in container.emails()]
    assert RESTORED in subject


def test_restore_that_was_killed_is_repeated(site):
    start_and_kill(site)
    site.lose_volume("n1")
    new = site.start("first")
    wait_until(lambda: "Pausing for a restore" in new.log(), "the pause", 600)
    new.kill()
    assert "Database default has been restored" not in new.log()
    cli("start", new.name)
    site.verify(new.wait(600))
    wait_for_email(new, RESTORED)


def test_restore_gives_up_if_the_old_container_returns(site):
    old = start_and_kill(site)
    new = site.start("first", node="new")
    wait_until(lambda: "Restoring the latest data" in new.log(), "the download", 600)
    cli("pause", new.name)
    cli("start", old.name)
    site.write_to(old.wait())
    cli("unpause", new.name)
    new.wait_for_log("has just refreshed its marker")
    wait_until(lambda: new.health() is None, "the new container to give way", pause_s_min=1)
    site.write_to(old)
    site.verify(old)
    assert old.run("raftdjango status").startswith("Healthy")


def test_superseded_volume_with_a_dead_bucket(site, bucket):
    old = start_and_kill(site)
    new = site.start("first", node="new").wait(600)
    bucket.signal(signal.SIGSTOP)
    try:
        cli("start", old.name)
        wait_until(lambda: "It is checking" in old.status(), "the wait", pause_s_min=1)
        assert old.health() is None
        wait_for_email(old.wait(), "has started without its bucket")
        assert "without an answer" in old.status()
    finally:
        bucket.signal(signal.SIGCONT)
    old.wait_for_log(r"the same writes only up to 20\d\d-")
    wait_until(lambda: old.health() is None, "the old site to stop", pause_s_min=1)
    site.verify(new.wait())


def test_reverted_volume_waits_for_the_operator(site):
    container = start_and_kill(site)
    site.copy_volume("n1", "copy")
    cli("start", container.name)
    write_and_archive(site, container.wait())
    seen = markers(site)
    for _ in range(4):  # The copy's last marker is then older than the watch.
        seen |= wait_until(lambda seen=seen: markers(site) - seen, "a refresh", pause_s_min=1)
    container.kill()
    reverted = site.start("first", node="copy")
    pattern = r"command in the container: (raftdjango restore .*)"
    command = reverted.wait_for_log(pattern)[1]
    assert "Starting web" not in reverted.log()
    wait_until(lambda: reverted.health() == "maintenance", "the maintenance page")
    assert "is missing" in reverted.run("raftdjango status", status=1)
    assert "The site has been restored." in reverted.run(f"{command} --yes --hold-tasks")
    site.verify(reverted.wait())


def test_restore_that_has_replaced_only_the_uploads_is_completed(site):
    container = site.start("first").wait()
    assert container.post("write", key="upload", upload="") == 201
    write_and_archive(site, container)
    site.lose_volume("n1")
    empty = site.start("first", SHORT_WATCH="")
    empty.wait_for_log("will be restored automatically")
    empty.run("raftdjango manage raftctl restore --database files --as-of latest --yes")
    empty.kill()
    new = site.start("first").wait(600)
    site.verify(new)
    assert new.get("file?key=upload").text == "upload"


def runs_current_release(container):
    return __version__ in container.shell("import raftdjango; print(raftdjango.__version__)")


def test_three_nodes_are_upgraded_and_rolled_back_with_their_settings(site):
    nodes = {node: site.start_node("previous", node) for node in NODES}
    site.write_to(*(container.wait() for container in nodes.values()))
    for variant in ("upgraded", "previous"):
        assert nodes["n1"].post("write", key=f"before-{variant}", upload="") == 201
        if variant == "previous":
            nodes["n1"].run("raftdjango admit-plain")  # The manual's step before a rollback.
        for node in NODES:
            nodes[node].wait_until_redundant()
            site.write_to(*(nodes[other] for other in NODES if other != node))
            nodes[node].stop()
            nodes[node] = site.start_node(variant, node).wait()
            site.write_to(*nodes.values())
        nodes["n1"].wait_until_redundant()
        for container in nodes.values():
            assert runs_current_release(container) == (variant == "upgraded")
            assert container.get(f"file?key=before-{variant}").text == f"before-{variant}"
    assert site.failures == 0
    for container in nodes.values():
        site.verify(container)
    nodes["n1"].run("raftdjango verify --all")


def test_upgrade_from_the_previous_release(site):
    old = site.start("previous").wait()
    assert not runs_current_release(old)
    site.write_to(old)
    new = site.start("upgraded").wait()
    site.write_to(new)
    old.stop()
    write_and_archive(site, new)
    assert "without an answer" not in new.log()
    assert new.emails() == []
    new.kill()

    # The previous release takes over from this one, which then knows that it is superseded.
    successor = site.start("previous", node="new").wait(600)
    wait_until(
        lambda: sum("-" in name.rpartition("/")[2] for name in markers(site)) == 1, "a refresh"
    )
    cli("start", new.name)
    new.wait_for_log(r"the same writes only up to 20\d\d-")
    assert new.health() is None
    successor.stop()
    upgraded = site.start("upgraded", node="new").wait()
    write_and_archive(site, upgraded)
    site.verify(upgraded)

    # A rollback replaces the container on the same volume.
    site.write_to(upgraded)
    rolled_back = site.start("previous", node="new").wait()
    site.write_to(rolled_back)
    upgraded.stop()
    write_and_archive(site, rolled_back)
    site.verify(rolled_back)
