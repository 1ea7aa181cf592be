"""Each test starts with empty volumes and an empty location in the bucket."""

# ruff: noqa: T201

from __future__ import annotations

import asyncio
import os
import re
import subprocess
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import requests

from benchmarks.rush.visitors import REFUSED, SERVED, closed_loop, open_loop
from tests.support.waiting import wait_until
from tests.system.containers import engine
from tests.system.containers.engine import cli
from tests.system.containers.rush import Writers, served_rate
from tests.system.containers.site import DOMAIN, Container

RECORDS = "from raftdjango.hosting.container import records; print(records.read(''))"
NODES = ("n1", "n2", "n3")
pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.filterwarnings("ignore:datetime.datetime.utcnow"),  # botocore
]


def runs(container):
    return container.get("notes").json()["runs"]


def wait_for_run(container, prefix):
    def has_run():
        return any(name.startswith(prefix) for name in runs(container))

    wait_until(has_run, f"a run of {prefix}", pause_s_min=1)


def celery_pids(container):
    return [pid for pid, command in container.processes().items() if " worker " in command]


def wait_until_archived(container):
    container.run("raftdjango restore now --dry-run")


def advised_command(container):
    """Return the last command that the log tells the operator to run."""
    pattern = r"command in [\w ]+: (raftdjango restore .*)"
    container.wait_for_log(pattern)
    return re.findall(pattern, container.log())[-1]


def report_memory(container):
    """Print the memory that cannot be reclaimed, and check that no process has been killed."""
    for pid, command in container.processes().items():
        with suppress(OSError):  # A job may have ended.
            text = Path(f"/proc/{pid}/smaps_rollup").read_text()
            size_kb = int(re.search(r"Pss_Anon: +(\d+)", text)[1])
            print(f"{size_kb // 1024:4} MiB  {command.partition(' ')[2][:70]}")
    assert not re.search(r"was killed|SIGKILL", container.log())


def test_life_of_one_container(site, images):
    images.get("renamed")
    # The volume belongs to root, and nothing else is writable.
    read_only = ["--read-only", "--tmpfs=/run", "--tmpfs=/dev/shm"]
    if not engine.IS_DOCKER:
        read_only.append("--read-only-tmpfs=false")
    first = site.start("first", *read_only).wait()
    _, *pids = first.processes()  # Process 1 only forwards signals and collects orphans.
    assert set(engine.run("ps", "-o", "uid=", *map(str, pids)).stdout.split()) == {"1000"}
    first.pass_health_check()
    assert first.get("static/admin/css/base.css").headers["Content-Type"].startswith("text/css")
    forged = {"X-Raftdjango-Remote": "192.0.2.1", "X-Forwarded-For": "192.0.2.2, 192.0.2.3"}
    assert first.get("visitor", **forged).text == "192.0.2.3"
    assert first.post("write", key="upload", upload="") == 201
    site.write_to(first)
    wait_for_run(first, "task upload")
    assert first.run("raftdjango status").startswith("Healthy")
    report_memory(first)

    first.kill()
    second = site.start("first").wait()
    site.write_to(second)
    site.verify(second)

    site.write_to(second)
    stopped_at = time.monotonic()
    second.stop()
    renamed = site.start("renamed")
    site.write_to(renamed)
    print(f"A breaking migration paused writes for {site.pause_since(stopped_at):.1f} s.")
    site.verify(renamed, "renamed")

    wait_until_archived(renamed)
    site.lose_volume("n1")
    empty = site.start("renamed")
    command = advised_command(empty)
    assert empty.health() is None
    assert "The site has been restored." in empty.run(f"{command} --yes --hold-tasks --same-site")
    site.verify(empty.wait(), "renamed")
    assert empty.get("file?key=upload").text == "upload"


def test_missing_volume_is_refused(site):
    for options in ([], ["--volume=/data"], ["--tmpfs=/data"]):
        container = site.start("first", *options, node="")
        assert cli("wait", container.name) == "1"
        assert "/data is not on a persistent volume" in container.log()


def test_user_without_access_is_refused(site, tmp_path):
    container = site.start("first", "--user=app", f"--volume={tmp_path}:/data", node="")
    assert cli("wait", container.name) == "1"
    assert "Make that user the owner of the volume." in container.log()
    os.chown(tmp_path, 1000, 1000)
    cli("start", container.name)
    container.wait()


def test_crashed_processes_restart_and_are_reported(site):
    container = site.start("first").wait()
    site.write_to(container)

    def kill(word):
        for pid, command in container.processes().items():
            if word in command:
                os.kill(pid, 9)
                return True
        return False

    # The forked scheduler has the worker's command line, and is older than the task processes.
    wait_until(lambda: len(celery_pids(container)) > 2, "the worker's processes")
    os.kill(celery_pids(container)[1], 9)
    container.wait_for_log("beat was killed")
    for word in ("manage.py raftnode", "wsgi_server", "beat", "beat"):
        wait_until(lambda word=word: kill(word), f"{word} to run", pause_s_min=0.5)
        site.write_to(container)
        container.wait_for_log("was killed")
    container.wait_for_log(r"beat was killed.* 2 s\.")
    assert "beat on n1 keeps crashing" in container.run("raftdjango status", status=1)
    site.verify(container)


def test_rush(site):
    container = site.start("first").wait()
    writers = Writers(container)
    calm = [asyncio.run(closed_loop(writers.write, users, 10)) for users in (2, 6, 18)]
    capacity = max(served_rate(visits, 10) for visits in calm)
    rush = asyncio.run(open_loop(writers.write, 2 * capacity, 60))
    share = served_rate(rush, 60) / capacity
    print(f"At twice its capacity of {capacity:.0f} per second, it served {share:.2f} of that.")
    report_memory(container)
    visits = [visit for run in (*calm, rush) for visit in run]
    assert {visit.outcome for visit in visits} == {SERVED, REFUSED}
    served = {str(visit.number) for visit in visits if visit.outcome == SERVED}
    assert container.get("notes").json()["notes"].keys() == served


def test_overlapping_updates(site, images):
    for variant in ("added", "failing"):
        images.get(variant)
    old = site.start("first").wait()
    site.write_to(old)

    failing = site.start("failing")
    failing.wait_for_log("no_such_table.*\n.*The previous image still fits the data")
    site.write_to(old.wait())
    assert failing.health() is None
    assert "no_such_table" in failing.run("raftdjango status", status=1)
    failing.stop()
    site.stop_writing()
    failures = site.failures

    site.write_to(old)
    new = site.start("added").wait()
    assert "Another container is using this volume" in new.log()
    site.write_to(new)
    old.stop()
    site.write_to(new)
    assert site.failures == failures
    wait_for_run(new, "job")
    site.verify(new)


def test_breaking_migration_and_rollback(site, images):
    images.get("renamed")
    old = site.start("first").wait()
    site.write_to(old)
    site.stop_writing()
    before = set(site.acknowledged)
    site.write_to(old)
    new = site.start("renamed")
    # One of these tasks is running when the migration is due. None may meet the fence.
    while not re.search("Waiting for the workers", new.log()):
        assert old.post("slow-task", key=f"slow {time.monotonic()}") in {201, 503}
        time.sleep(5)
    new.wait()
    assert "Failed operation" not in old.log()
    wait_until(lambda: old.health() == "retired", "the old container to give way")
    assert old.post("write", key="retired") == 503
    site.write_to(new)
    old.stop()
    site.write_to(new)
    site.verify(new, "renamed")
    new.stop()

    rolled_back = site.start("first")
    command = advised_command(rolled_back)
    assert "This image no longer fits the data" in rolled_back.log()
    assert rolled_back.health() is None
    rolled_back.run(f"{command} --yes --hold-tasks")
    notes = rolled_back.wait().get("notes").json()["notes"]
    assert before <= notes.keys()
    assert set(notes.values()) == {1}
    assert rolled_back.post("write", key="after") == 201


def test_dropping_data_needs_a_variable(site):
    old = site.start("first").wait()
    site.write_to(old)
    refused = site.start("dropped")
    name, value = refused.wait_for_log(r"with this variable: (\w+)=(.*)").groups()
    site.write_to(old)
    refused.stop()
    site.verify(site.start("dropped", **{name: value}).wait())


def test_undo_and_import(site):
    container = site.start("first").wait()
    assert container.post("write", key="upload", upload="") == 201
    site.write_to(container)
    site.stop_writing()
    container.run("raftdjango backup /tmp/backup")
    container.shell("Note.objects.filter(key='upload').delete()")
    history = container.run("raftdjango history")
    change = re.search(r"^ *(\d+) .* 1 note deleted", history, re.MULTILINE)[1]
    container.run(f"raftdjango undo {change} --yes")
    assert container.get("file?key=upload").text == "upload"
    container.run("raftdjango autobackup")
    assert "raftdjango restore --run" in container.run("raftdjango backups")
    container.run("raftdjango verify")
    report_memory(container)

    assert container.post("write", key="later") == 201
    container.run("chown -R root /tmp/backup")  # As after `docker cp`.
    assert "--replace" in container.run("raftdjango import /tmp/backup --yes", status=1)
    output = container.run("raftdjango import /tmp/backup --replace --yes --hold-tasks")
    assert "later" not in container.wait().get("notes").json()["notes"]
    assert "last-restore" in container.shell(RECORDS)
    site.verify(container)
    container.run(re.search(r"raftdjango restore --undo .*", output)[0] + " --yes --hold-tasks")
    assert "later" in container.wait().get("notes").json()["notes"]


def test_asgi_and_a_new_database(site, images):
    images.get("asgi")
    old = site.start("first").wait()
    site.write_to(old)
    old.stop()
    new = site.start("asgi").wait()
    site.write_to(new)
    assert new.get("visitor", **{"X-Forwarded-For": "192.0.2.2"}).text == "192.0.2.2"
    site.stop_writing()
    new.run("raftdjango backup /tmp/backup")
    others = "Note.objects.using('other')"
    new.shell(f"{others}.create(key='later', price=1)")
    new.run("raftdjango import /tmp/backup --replace --yes --hold-tasks")
    assert new.shell(f"print({others}.count())").strip() == "0"
    site.write_to(new)
    site.verify(new)
    new.stop()


def test_three_nodes(site, images):
    images.get("renamed")
    single = site.start("first").wait()
    site.write_to(single)
    # The new nodes must not form a cluster of their own.
    nodes = {node: site.start_node("first", node) for node in NODES[1:]}
    for container in nodes.values():
        container.wait_for_log("is waiting for the others")
    single.stop()
    nodes["n1"] = site.start_node("first", "n1")
    site.write_to(*(container.wait() for container in nodes.values()))
    nodes["n1"].wait_until_redundant()

    site.lose_volume("n1")
    site.write_to(nodes["n2"], nodes["n3"])
    nodes["n1"] = site.start_node("first", "n1").wait()
    nodes["n1"].wait_until_redundant()
    wait_for_run(nodes["n1"], "job")
    site.verify(nodes["n1"])

    # A restore waits for the task, and the task's result does not reach the restored data.
    nodes["n3"].run("raftdjango backup /tmp/backup")
    assert nodes["n2"].post("slow-task", key="slow") == 201
    wait_for_run(nodes["n2"], "slow started")
    nodes["n3"].run("raftdjango import /tmp/backup --replace --yes --hold-tasks")
    for container in nodes.values():
        assert "Pausing for a restore" in container.log()
        assert "slow" not in runs(container.wait())

    # A container that refuses still votes.
    nodes["n3"].stop()
    refused = site.start_node("renamed", "n3")
    name, value = refused.wait_for_log(r"with this variable: (\w+)=(.*)").groups()
    wait_until_voting(refused)
    nodes["n2"].kill()
    site.write_to(nodes["n1"])
    output = nodes["n1"].run("raftdjango restore now --yes --hold-tasks", status=1)
    assert "--skip n2" in output
    cli("start", nodes["n2"].name)
    site.write_to(nodes["n1"].wait(), nodes["n2"].wait())

    refused.stop()
    for node in reversed(NODES):
        if node != "n3":
            wait_until(lambda node=node: nodes[node].health() == "retired", "the retirement")
            nodes[node].stop()
        nodes[node] = site.start_node("renamed", node, **{name: value}).wait()
        site.write_to(nodes[node])
    site.verify(nodes["n1"], "renamed")


def wait_until_voting(container):
    url = f"http://{container.address}:7001/raft/v1/health/ready"
    wait_until(lambda: requests.get(url, timeout=10).ok, "the raftnode", pause_s_min=0.5)


def test_second_site_on_the_same_bucket(site):
    production = site.start("first").wait()
    site.write_to(production)
    preview = site.start("first", node="n2", RAFTDJANGO_DOMAIN="preview.mysite.test")
    twin = site.start("first", node="n3")
    twin.wait_for_log("will not be restored automatically")
    waiting_since = time.monotonic()
    preview.wait_for_log("belongs to the site www.mysite.test")
    assert "--same-site" in preview.run("raftdjango restore latest --yes", status=1)

    # Three refreshes in a row prove that the watch has outlasted its three minutes.
    markers = set()
    while len(markers) < 5 or time.monotonic() - waiting_since < 200:
        markers |= {name for name in site.stored_files() if re.search(r"/_markers/\w+-", name)}
        assert (preview.health(), twin.health()) == (None, None)
        time.sleep(5)
    assert "Restoring" not in twin.log()
    timelines = {name.split("/")[3] for name in site.stored_files() if "/default/" in name}
    assert len(timelines) == 1
    assert len({name.rpartition("/")[2].partition("-")[0] for name in markers}) == 1

    preview.stop()
    variables = {"RAFTDJANGO_DOMAIN": "preview.mysite.test", "RAFTDJANGO_BACKUPS": "none"}
    preview = site.start("first", node="n2", **variables).wait()
    assert preview.get("notes", Host="preview.mysite.test").json()["notes"] == {}
    site.verify(production)


def test_copy_of_the_volume_with_another_domain(site):
    production = site.start("first").wait()
    site.write_to(production)
    site.stop_writing()
    production.stop()
    site.copy_volume("n1", "copy")
    files = site.stored_files()
    variables = {"RAFTDJANGO_DOMAIN": f"new.mysite.test,{DOMAIN}"}
    copy = site.start("first", node="copy", **variables).wait()
    name, value = copy.wait_for_log(r"with this variable: (\w+)=(.*)").groups()
    site.write_to(copy)
    assert "Nothing is being archived" in copy.run("raftdjango status", status=1)
    assert "No backup was made" in copy.run("raftdjango autobackup --force", status=1)
    copy.stop()
    assert site.stored_files() == files

    moved = site.start("first", node="copy", **variables, **{name: value}).wait()
    site.verify(moved)
    wait_until(lambda: any("new.mysite.test" in name for name in site.stored_files()), "a marker")
    wait_until_archived(moved)


def test_volume_that_was_taken_for_lost_returns(site):
    old = site.start("first").wait()
    site.write_to(old)
    site.stop_writing()
    wait_until_archived(old)
    old.kill()
    new = site.start("first", node="new")
    new.run(f"{advised_command(new)} --yes --hold-tasks --same-site")
    assert new.wait().post("write", key="new") == 201

    cli("start", old.name)
    name, value = old.wait_for_log(r"with this variable: (\w+)=(.*)").groups()
    wait_until(lambda: old.health() is None, "the old site to stop", pause_s_min=1)
    site.verify(new.wait())
    for container in (old, new):
        container.stop()
    chosen = site.start("first", **{name: value}).wait()
    assert "new" not in chosen.get("notes").json()["notes"]
    site.write_to(chosen)
    site.verify(chosen)
    wait_until_archived(chosen)


def test_recovery_in_an_idle_container(site):
    site.use_ipv6_between_nodes()
    nodes = [site.start_node("first", node) for node in NODES]
    site.write_to(*(container.wait() for container in nodes))
    site.verify(nodes[0])
    for node in NODES[1:]:
        site.lose_volume(node)
    nodes[0].stop()
    # The survivor still answers visitors, although it starts without a majority.
    survivor = site.start_node("first", "n1")
    wait_until(lambda: survivor.health("?fallback") == "read_only", "pages", pause_s_min=1)
    wait_until(lambda: survivor.health() == "not_ready", "the outage", pause_s_min=1)
    assert "running again" in survivor.run("raftdjango recover --dry-run --yes")
    survivor.stop()
    idle = site.start_node("first", "n1", RAFTDJANGO_IDLE="1")
    idle.wait_for_log("Nothing is running")
    idle.run("raftdjango recover --yes")
    idle.stop()
    nodes = [site.start_node("first", node) for node in NODES]
    site.write_to(*(container.wait() for container in nodes))
    nodes[2].wait_until_redundant()
    site.verify(nodes[2])


@contextmanager
def compose(images, scratch):
    """Start the Compose file that `init` has written, and yield the names of its containers."""
    image = images.get("first")
    file = f"--file={images.root}/compose.yaml"
    if engine.IS_DOCKER:
        cli("compose", file, "up", "--detach")
        yield [f"mysite-{node}-1" for node in NODES]
        return
    socket = scratch / "podman.sock"
    for node in NODES:
        cli("tag", image, f"docker.io/library/mysite_{node}")
    command = ["docker-compose", f"--host=unix://{socket}", file]
    with subprocess.Popen(["podman", "system", "service", "--time=0", f"unix://{socket}"]) as api:
        try:
            wait_until(socket.exists, "podman's socket")
            engine.run(*command, "up", "--detach", "--no-build")
            engine.pin_bridge_addresses()
            yield [f"mysite_{node}_1" for node in NODES]
        finally:
            api.terminate()


def test_compose_file(site, images, scratch):
    with compose(images, scratch) as names:
        nodes = [Container(name, "127.0.0.1", port=port) for port, name in enumerate(names, 8001)]
        site.containers += nodes
        for container in nodes:
            container.wait()
        headers = {"Host": "localhost:8001"}
        url = f"{nodes[0].url}/write"
        assert requests.post(url, {"key": "a"}, headers=headers, timeout=60).status_code == 201
        nodes[0].kill()
        assert nodes[1].wait().get("notes", **headers).json()["notes"] == {"a": 1}
