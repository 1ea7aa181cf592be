"""Tests that only code that matches the schema can write or serve requests after a cutover."""

import json
import secrets
import shlex
import signal
import subprocess
import sys
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.hosting.deploy.remote.cutover import describe_restore_points
from raftdjango.hosting.deploy.remote.cutover_command import HAS_APPLIED_SCRIPT
from raftdjango.hosting.deploy.remote.preloading import PreloadedProcess
from tests.raftdjango.cli.script import parse
from tests.support.harness import STEADY, Cluster, WorkerError
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.cluster

ALIASES = ["default", "other"]


def start_cluster(directory, size, **settings):
    settings |= {"django_settings": "tests.system.cluster.prices.settings", **STEADY}
    with Cluster(directory, size, COMMIT_TIMEOUT_S=60, **settings) as cluster:
        cluster.files.append("other.sqlite3")
        cluster.start_and_migrate()
        yield cluster


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    yield from start_cluster(tmp_path_factory.mktemp("cutover"), 3)


@pytest.fixture
def archived(tmp_path_factory):
    archive = str(tmp_path_factory.mktemp("archive"))
    yield from start_cluster(tmp_path_factory.mktemp("archived"), 1, ARCHIVE=archive)


@pytest.fixture
def cluster(shared):
    shared.worker("n1").call("start_over")
    yield shared
    shared.dismiss_workers()


def new_job(*, is_backward=False, **fields):
    step = {
        "is_backward": is_backward,
        "hazard": "It runs SQL.",
        "is_atomic": True,
        "records": [["prices", "0002_cents"]],
    }
    return {
        "id": f"cutover-{secrets.token_hex(6)}",
        "release": secrets.token_hex(6),
        "steps": [{**step, "alias": alias} for alias in ALIASES],
        "reversal": None,
        "commands": [["migrate", "prices", f"--database={alias}"] for alias in ALIASES],
        "aliases": ALIASES,
        "retired": [secrets.token_hex(6)],
        **fields,
    }


def restore_as_advised(cluster, result):
    """Run the advised `raftdjango restore` on a machine."""
    site = SimpleNamespace(command=lambda arguments: f"raftdjango {arguments}")
    advice = describe_restore_points(site, result)[0]
    options = parse(*shlex.split(advice.partition("run: raftdjango")[2]))
    cluster.raftctl(options.machine or "n1", "restore", "--undo", *options.undo, "--yes")


def has_applied(database, index):
    argument = json.dumps({database.as_uri(): index})
    command = [sys.executable, "-I", "-S", "-c", HAS_APPLIED_SCRIPT, argument, "0.05"]
    return subprocess.call(command) == 0


def preload(cluster, **variables):
    command = [sys.executable, "-m", "django", "raftcutover", "migrate", "--preload"]
    return PreloadedProcess(command, env=cluster.environment("n1") | variables, text=True)


def assert_retired(cluster, release):
    worker = cluster.worker("n3", RAFTDJANGO_RELEASE=release)
    prices = worker.call("prices")
    for alias in ALIASES:
        for is_atomic in (False, True):
            with pytest.raises(WorkerError, match=f"ClusterUnavailable.* release {release}"):
                worker.call("add_price", alias, is_atomic)
    assert worker.call("visit") == {"statuses": [503, 503], "is_retired": True}
    assert worker.call("prices") == prices


def assert_in_service(cluster, release):
    worker = cluster.worker("n3", RAFTDJANGO_RELEASE=release)
    prices = worker.call("prices")
    for alias in ALIASES:
        worker.call("add_price", alias)
    assert worker.call("visit") == {"statuses": [200, 200], "is_retired": False}
    assert worker.call("prices") == [[*amounts, 5] for amounts in prices]


def test_a_cutover_and_its_reversal_each_retire_the_other_release(cluster):
    job = new_job()
    (old,) = job["retired"]
    worker = cluster.worker("n1")

    result = worker.call("raftcutover", "migrate", job)

    assert result["fit"] == "new"
    assert worker.call("prices") == [[500], [500]]
    assert_retired(cluster, old)
    index = result.pop("indexes")["default"]
    assert has_applied(cluster.database("n1"), index)
    assert not has_applied(cluster.database("n1"), index + 1_000_000)

    commands = [["migrate", "prices", "0001", f"--database={alias}"] for alias in ALIASES]
    rollback = new_job(is_backward=True, release=old, retired=[job["release"]], commands=[])
    rollback["reversal"] = {"commands": commands}
    worker.call("raftcutover", "reverse", rollback)
    assert worker.call("raftcutover", "migrate", rollback)["fit"] == "new"
    assert worker.call("prices") == [[5], [5]]
    # A machine that was down during the rollback must not undo the rollback when it returns.
    assert cluster.worker("n2").call("raftcutover", "conclude", job) == result
    assert_retired(cluster, job["release"])
    assert_in_service(cluster, old)


def test_a_preloaded_process_migrates_the_rows_that_were_written_while_it_waited(cluster):
    process = preload(cluster)
    worker = cluster.worker("n2")
    worker.call("add_price", "default")
    assert process.is_ready()

    result = process.run(json.dumps(new_job()))

    assert '"fit": "new"' in result.stdout, result.stderr
    assert worker.call("prices") == [[500, 500], [500]]


def test_a_preloaded_process_exits_if_the_deploy_disappears(shared):
    assert "Nothing was done" in preload(shared).run("").stderr


def test_a_process_that_has_read_data_is_not_kept_for_later(shared):
    process = preload(shared, QUERY_ON_IMPORT="yes")
    assert not process.is_ready()
    assert "uses a database while it loads" in process.run("").stderr


def test_a_skipped_machine_takes_no_work_after_it_boots(cluster, tmp_path, request):
    old = secrets.token_hex(6)
    skip = {"nodes": ["n3"], "outdated": [old], "release": "new"}
    deploy = cluster.worker("n1")
    cluster.stop("n3")
    deploy.call("raftcutover", "skip", skip)
    log = tmp_path / "log"
    with log.open("w") as output:
        script = "import django, signal; django.setup(); print('Working'); signal.pause()"
        variables = {"RAFTDJANGO_RELEASE": old, "RAFTDJANGO_PAUSE_SIGNAL": "SIGUSR1"}
        environment = cluster.environment("n3") | variables
        process = subprocess.Popen(
            [sys.executable, "-uc", script], env=environment, stdout=output, stderr=output
        )
    request.addfinalizer(process.kill)
    cluster.start("n3")

    wait_until(lambda: "Paused" in log.read_text(), "the worker's pause")
    assert cluster.worker("n3", RAFTDJANGO_RELEASE=old).call("run_job") == []
    assert cluster.worker("n2", RAFTDJANGO_RELEASE=old).call("run_job") == ["n2"]
    assert_in_service(cluster, old)  # The old code remains the visitors' last resort.
    assert "Working" not in log.read_text()

    deploy.call("raftcutover", "reinstate", old)
    wait_until(lambda: "Working" in log.read_text(), "the end of the pause")
    deploy.call("raftcutover", "skip", skip)
    assert process.wait(TIMEOUT_S) == -signal.SIGUSR1


def test_concluding_waits_until_the_machine_has_applied_the_migrations(cluster):
    job = new_job()
    worker = cluster.worker("n2")
    cluster.worker("n1").call("raftcutover", "migrate", job)

    assert worker.call("conclude_on_a_slow_machine", job, True) == ALIASES
    with pytest.raises(WorkerError, match="Timed out"):
        worker.call("conclude_on_a_slow_machine", job, False)
    worker.call("raftcutover", "catch_up", None)
    assert_in_service(cluster, job["release"])


def test_the_previous_release_returns_if_the_first_migration_fails(cluster):
    job = new_job()
    with pytest.raises(WorkerError, match="A bad price"):
        cluster.worker("n1", FAILING_DATABASE="default").call("raftcutover", "migrate", job)

    assert cluster.worker("n2").call("raftcutover", "conclude", job)["fit"] == "previous"
    assert_in_service(cluster, job["retired"][0])


def test_a_half_migrated_site_can_be_restored_from_its_backup(cluster):
    job = new_job()
    (old,) = job["retired"]
    worker = cluster.worker("n1", FAILING_DATABASE="other")
    with pytest.raises(WorkerError, match="A bad price"):
        worker.call("raftcutover", "migrate", job)

    result = cluster.worker("n2").call("raftcutover", "conclude", job)

    assert result["fit"] == "neither"
    assert worker.call("prices") == [[500], [5]]
    assert_retired(cluster, old)
    restore_as_advised(cluster, result)
    worker.call("raftcutover", "reinstate", old)
    assert worker.call("prices") == [[5], [5]]
    assert_in_service(cluster, old)


def test_a_cutover_without_migrations_ends_maintenance(cluster):
    worker = cluster.worker("n1")
    failed = new_job()
    worker.call("raftcutover", "migrate", failed)
    (earlier,) = failed["retired"]
    job = new_job(steps=[], release=earlier, retired=[failed["release"]])

    result = worker.call("raftcutover", "migrate", job)

    assert (result["fit"], result["restore_points"]) == ("new", {})
    assert worker.call("prices") == [[500], [500]]
    assert_retired(cluster, failed["release"])
    assert_in_service(cluster, earlier)


def raftctl_as(release, cluster, *arguments):
    with mock.patch.dict("os.environ", RAFTDJANGO_RELEASE=release):
        return cluster.raftctl("n1", *arguments)


@pytest.mark.slow
def test_a_backup_from_before_a_rollback_does_not_retire_a_release_that_fits(cluster, tmp_path):
    worker = cluster.worker("n1")
    job = new_job()
    (old,) = job["retired"]
    worker.call("raftcutover", "migrate", job)
    cluster.raftctl("n1", "backup", str(tmp_path), "--all")
    worker.call("raftcutover", "reinstate", old)

    assert "deploy" not in raftctl_as(old, cluster, "restore", str(tmp_path), "--all", "--yes")

    assert_in_service(cluster, old)


def test_a_backup_from_before_a_cutover_needs_only_its_migrations(cluster, tmp_path):
    worker = cluster.worker("n1")
    cluster.raftctl("n1", "backup", str(tmp_path), "--all")
    job = new_job()
    new = job["release"]
    worker.call("raftcutover", "migrate", job)
    advice = "prices.0002_cents. To apply them, run 'raftdjango deploy"

    assert advice in raftctl_as(new, cluster, "restore", str(tmp_path), "--all", "--yes")

    cluster.settle()
    assert advice in raftctl_as(new, cluster, "status", "--check")
    with mock.patch.dict("os.environ", RAFTDJANGO_RELEASE=new):
        for alias in job["aliases"]:
            done = cluster.manage("n1", "migrate", "--database", alias)
            assert done.returncode == 0, done.stderr
    assert "does not fit" not in raftctl_as(new, cluster, "status")
    assert worker.call("prices") == [[500], [500]]
    assert_in_service(cluster, new)


def test_a_concluded_cutover_can_migrate_nothing(cluster):
    worker = cluster.worker("n1")
    job = new_job()
    assert cluster.worker("n2").call("raftcutover", "conclude", job)["fit"] == "previous"
    with pytest.raises(WorkerError, match="Another machine has ended the cutover"):
        worker.call("raftcutover", "migrate", job)
    with pytest.raises(WorkerError, match="Nothing was written"):
        worker.call("migrate_after_losing_the_lock", new_job())
    assert worker.call("prices") == [[5], [5]]


def test_a_blind_write_that_races_with_the_retirement_is_rejected(cluster):
    # Run twice, because the table of retired releases may not exist yet the first time.
    for _ in range(2):
        worker = cluster.worker("n1", RAFTDJANGO_RELEASE=secrets.token_hex(6))
        with pytest.raises(WorkerError, match="Nothing was written"):
            worker.call("add_price_while_being_retired")
        assert worker.call("prices") == [[5], [5]]


def test_an_archive_replaces_the_backup(archived):
    worker = archived.worker("n1")
    worker.call("start_over")
    wait_until(lambda: archived.await_status("n1")["archive"]["complete_since"], "a base backup")

    job = new_job()
    result = worker.call("raftcutover", "migrate", job)

    assert result["restore_points"]["default"]["node"] is None
    restore_as_advised(archived, result)
    assert worker.call("prices") == [[5], [5]]
    assert archived.worker("n1", RAFTDJANGO_RELEASE=job["release"]).call("visit")["is_retired"]
