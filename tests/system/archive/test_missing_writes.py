"""A site whose disks were rolled back reports the archived writes, and its advice restores them."""

from __future__ import annotations

import re
import shlex
import shutil
import signal

import pytest
import requests

from raftdjango.formats.archive import open_archive
from raftdjango.node.problems import ProblemKind
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.harness import Cluster, applied_index
from tests.support.harness.releases import SUPPORTED, unpack
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.health.site import DEPLOY, TOKEN, Site

pytestmark = pytest.mark.cluster

TWO_DATABASES = "tests.system.archive.two_databases"
KIND = ProblemKind.MISSING_WRITES


def make_cluster(tmp_path, size, **options):
    (tmp_path / "archive").mkdir()
    archive = str(tmp_path / "archive")
    return Cluster(tmp_path, size, COMMIT_TIMEOUT_S=30, ARCHIVE=archive, **options)


def take_image(cluster, name):
    cluster.signal(signal.SIGSTOP, name)
    ignore = shutil.ignore_patterns("*.sock", "*.log")
    shutil.copytree(cluster.directory / name, cluster.directory / "image", ignore=ignore)
    cluster.signal(signal.SIGCONT, name)


def roll_back(cluster, name):
    cluster.dismiss_workers()
    for path in (cluster.directory / name).glob("*.sqlite3*"):
        path.unlink()
    shutil.rmtree(cluster.data_dir(name))
    shutil.copytree(cluster.directory / "image", cluster.directory / name, dirs_exist_ok=True)


def await_archive(cluster, name):
    for alias, file in cluster.databases.items():
        index = applied_index(cluster.database(name).with_name(file))
        archive = open_archive(alias, cluster.directory / "archive")
        wait_until(
            lambda archive=archive, index=index: any(
                timeline.bases_for(index) for timeline in archive.timelines()[-1:]
            ),
            f"entry {index} in the archive",
        )


def write_and_archive(cluster, name, count):
    items = {f"lost {number}" for number in range(count)}
    worker = cluster.worker(name)
    for item in items:
        worker.call("create_item", item)
    await_archive(cluster, name)
    return items


def advised(advice):
    """Return the arguments that restore the rows, restore everything, and dismiss the writes."""
    commands = re.findall(r"run 'manage.py raftctl (.*?)'", advice)
    return [
        [*shlex.split(command.replace("TABLE", "project.Item")), "--yes"] for command in commands
    ]


def items(cluster, name):
    return set(cluster.worker(name).call("items"))


def codes(cluster, name):
    return [problem["code"] for problem in cluster.await_status(name)["health"]["problems"]]


@carries_out(KIND)
def test_only_node_on_an_older_disk_gets_its_rows_back_and_keeps_later_writes(tmp_path):
    with make_cluster(tmp_path, 1) as cluster:
        cluster.start_and_migrate()
        take_image(cluster, "n1")
        lost = write_and_archive(cluster, "n1", 30)
        cluster.kill()
        roll_back(cluster, "n1")
        cluster.start()
        advice = await_problem(KIND, lambda: cluster.status("n1"))
        assert "missing 30 writes" in advice
        rows, _, dismiss = advised(advice)
        assert requests.get(f"{cluster.urls['n1']}/raft/v1/health/ready", timeout=TIMEOUT_S).ok
        assert cluster.manage("n1", "raftctl", "status", "--check").returncode == 1

        cluster.kill()
        (tmp_path / "archive").rename(tmp_path / "unmounted")
        cluster.start()
        cluster.await_ready("n1")
        assert KIND.code in codes(cluster, "n1")
        (tmp_path / "unmounted").rename(tmp_path / "archive")

        # The first new row takes the primary key of a lost row, which the restore reports.
        cluster.worker("n1").call("create_item", "later")
        timeline = dismiss[2]
        preview = ["restore", "--all", "--as-of=latest", "--timeline", timeline, "--dry-run"]
        assert "project_item" in cluster.raftctl("n1", *preview)
        since = re.search(r"from (.*?) to", advice)[1]
        history = cluster.raftctl("n1", "history", "--timeline", timeline, "--since", since)
        assert re.search(r"items? added", history)
        assert "reused" in cluster.raftctl("n1", *rows)
        found = items(cluster, "n1")
        assert (found - lost, len(lost - found)) == ({"later"}, 1)

        assert "--yes" in cluster.manage("n1", "raftctl", *dismiss[:-1]).stderr
        assert "dry run" in cluster.raftctl("n1", *dismiss, "--dry-run")
        assert KIND.code in codes(cluster, "n1")
        assert "been dismissed" in cluster.raftctl("n1", *dismiss)
        assert "already" in cluster.raftctl("n1", *dismiss)
        await_health(lambda: cluster.status("n1"))
        cluster.assert_quiet_logs()


@pytest.mark.slow
@pytest.mark.parametrize("is_running", [False, True])
def test_problem_outlives_the_loss_of_all_disks(tmp_path, is_running):
    with make_cluster(tmp_path, 1) as cluster:
        cluster.start_and_migrate()
        take_image(cluster, "n1")
        lost = write_and_archive(cluster, "n1", 3)
        cluster.kill()
        roll_back(cluster, "n1")
        cluster.start()
        await_problem(KIND, lambda: cluster.status("n1"))
        # Without a write on the old disk, the restore would choose the missing writes.
        cluster.worker("n1").call("create_item", "later")
        await_archive(cluster, "n1")
        cluster.kill()
        cluster.lose_disk("n1")

        if is_running:  # As in a container, which restores itself.
            cluster.start()
            cluster.await_ready("n1")
        cluster.raftctl("n1", "restore", "--all", "--as-of=latest", "--yes")
        if not is_running:
            cluster.start()
        advice = await_problem(KIND, lambda: cluster.status("n1"))
        cluster.raftctl("n1", *advised(advice)[1])
        assert items(cluster, "n1") == lost
        await_health(lambda: cluster.status("n1"))


def lose_writes_of_three(cluster):
    """Roll back one of the two disks that have 100 writes, and lose the other."""
    cluster.start_and_migrate()
    cluster.kill("n3")
    take_image(cluster, "n2")
    lost = write_and_archive(cluster, "n1", 100)
    cluster.kill("n1", "n2")
    roll_back(cluster, "n2")
    cluster.start("n2", "n3")
    cluster.leader("n2", "n3")
    cluster.raftctl("n2", "replace", "n1")
    cluster.lose_disk("n1")
    cluster.start("n1")
    cluster.await_ready("n1")
    return lost


def test_replacing_the_dead_leader_hides_nothing_and_a_full_restore_ends_the_problem(tmp_path):
    with make_cluster(tmp_path, 3) as cluster:
        lost = lose_writes_of_three(cluster)
        advice = await_problem(KIND, lambda: cluster.status("n1"))
        assert "missing 100 writes" in advice

        def reporters():
            members = cluster.await_status("n1")["members"]
            return {row["id"] for row in members if KIND.code in str(row["problems"])}

        wait_until(lambda: reporters() == {"n1", "n2", "n3"}, "the report of each member")
        assert codes(cluster, "n1").count(KIND.code) == 1

        cluster.raftctl("n1", *advised(advice)[1])
        assert items(cluster, "n1") == lost
        await_health(*(lambda name=name: cluster.status(name) for name in cluster.names))
        cluster.assert_quiet_logs()


@pytest.mark.slow
@pytest.mark.needs("git")
def test_members_of_the_previous_release_show_the_problem_too(tmp_path):
    (tmp_path / "old").mkdir()
    old = unpack(SUPPORTED[0], tmp_path / "old")
    with make_cluster(tmp_path, 3) as cluster:
        cluster.roots |= {"n1": old, "n2": old}
        lose_writes_of_three(cluster)
        advice = await_problem(KIND, lambda: cluster.status("n2"))
        cluster.raftctl("n3", *advised(advice)[2])
        await_health(lambda: cluster.status("n2"))


def in_other_database(cluster, call):
    code = (
        f"from tests.support.project.models import Item; print(Item.objects.using('other').{call})"
    )
    return cluster.manage("n1", "shell", "-c", code).stdout.splitlines()[-1]


@pytest.mark.slow
def test_only_the_advised_restore_ends_the_problem_of_a_site_with_two_databases(tmp_path):
    with make_cluster(tmp_path, 1, django_settings=TWO_DATABASES) as cluster:
        cluster.files.append("other.sqlite3")
        cluster.start_and_migrate()
        assert cluster.manage("n1", "migrate", "--run-syncdb", "--database=other").returncode == 0
        take_image(cluster, "n1")
        in_other_database(cluster, "create(name='other')")
        lost = write_and_archive(cluster, "n1", 3)
        cluster.kill()
        roll_back(cluster, "n1")
        cluster.start()
        advice = await_problem(KIND, lambda: cluster.status("n1"))

        other_advice = await_problem(KIND, lambda: cluster.status("n1", "other"))
        assert "--database other --missing-rows" in other_advice
        cluster.worker("n1").call("create_item", "later")
        await_archive(cluster, "n1")

        cluster.raftctl("n1", "restore", "--all", "--as-of=latest", "--yes")
        assert (items(cluster, "n1"), codes(cluster, "n1")) == ({"later"}, [KIND.code])
        cluster.raftctl("n1", *advised(advice)[1])
        assert items(cluster, "n1") == lost
        assert in_other_database(cluster, "count()") == "1"
        assert cluster.manage("n1", "raftctl", "status", "--check").returncode == 0


@pytest.mark.slow
def test_problem_is_in_every_report_and_email_until_it_is_dismissed(tmp_path):
    options = {"django_settings": "tests.system.health.settings", "MONITORING_TOKEN": TOKEN}
    with make_cluster(tmp_path, 1, DEPLOY=DEPLOY, **options) as cluster:
        cluster.start_and_migrate()
        take_image(cluster, "n1")
        worker = cluster.worker("n1")
        worker.call("admin_page")  # This creates a user.
        await_archive(cluster, "n1")
        cluster.kill()
        roll_back(cluster, "n1")
        cluster.start()
        advice = await_problem(KIND, lambda: cluster.status("n1"))
        site = Site(cluster, machine="n1")
        site.await_email("The database is missing")
        site.await_reports(KIND.code, "The database is missing", is_present=True)
        cluster.raftctl("n1", *advised(advice)[2])
        site.await_reports(KIND.code, "The database is missing", is_present=False)
