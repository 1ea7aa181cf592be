"""Typical mistakes in a new deployment are harmless, or their errors explain the fix."""

from __future__ import annotations

import os
import shutil
import sqlite3
import tempfile
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.node.errors import StartupError
from raftdjango.node.startup_checks import check_permissions
from tests.support import waiting
from tests.support.harness import Cluster
from tests.support.harness.worker import WorkerError
from tests.support.waiting import TIMEOUT_S, wait_until, wait_while

NOBODY = 65534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can become another user")


@pytest.fixture
def directory() -> Iterator[Path]:
    """A directory that every user can access, unlike pytest's `tmp_path`."""
    directory = Path(tempfile.mkdtemp(prefix="fd"))
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture
def machine(directory: Path) -> Iterator[Cluster]:
    """One migrated node. Its timeout is long, so a test hangs unless an error is raised at once."""
    with Cluster(directory, size=1, COMMIT_TIMEOUT_S=10 * TIMEOUT_S) as cluster:
        if os.geteuid() == 0:  # Let this group read the database, as the manual recommends.
            os.chown(directory / "n1", -1, NOBODY)
            (directory / "n1").chmod(0o2755)
        cluster.start_and_migrate()
        yield cluster


@as_root
def test_process_of_another_user_fails_immediately_with_advice(machine: Cluster) -> None:
    worker = machine.worker("n1")
    worker.call("become_nobody")
    with pytest.raises(WorkerError, match=r"^ClusterUnavailable: .* Run both as the same user"):
        worker.call("count_items")
    for script in (["create_plain", "x"], ["create_in_block", "x"], ["update_all"], ["ask_status"]):
        kind, message = worker.call("failure", *script)
        assert kind == ("CommandError" if script == ["ask_status"] else "ClusterUnavailable")
        assert "This process runs as nobody, but the raftnode runs as root. Run both as" in message
        assert "manage.py raftnode" not in message


@as_root
@pytest.mark.parametrize("closed", ["n1", "n1/db.sqlite3"])
def test_error_names_the_owner_of_an_inaccessible_database(machine: Cluster, closed: str) -> None:
    """Many systems make home directories inaccessible to other users."""
    worker = machine.worker("n1")
    worker.call("become_nobody")
    (machine.directory / closed).chmod(0o700)
    kind, message = worker.call("failure", "create_plain", "x")
    assert kind == "OperationalError"
    assert (
        f"{machine.directory / closed} is owned by root, but this process is running as nobody"
        in message
    )


def as_nobody(database: Path) -> str:
    """Run the raftnode's permission check as `nobody`. Return the error, or "" on success."""
    reader, writer = os.pipe()
    if not (child := os.fork()):
        text = ""
        try:
            os.setgroups([])
            os.setgid(NOBODY)
            os.setuid(NOBODY)
            check_permissions(database.parent / "raft" / "default", database)
        except BaseException as error:
            text = f"{'' if isinstance(error, StartupError) else repr(error)}{error}"
        finally:
            os.write(writer, text.encode())
            os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    text = os.read(reader, 10_000).decode()
    os.close(reader)
    return text


def chown_to_nobody(path: Path) -> None:
    """Make `nobody` the owner of a directory and its contents."""
    for child in (path, *path.rglob("*")):
        os.chown(child, NOBODY, NOBODY)


@as_root
def test_startup_error_names_a_path_left_by_root(directory: Path) -> None:
    with Cluster(directory, size=1) as cluster:
        cluster.start()
        cluster.leader()
        cluster.stop("n1")
    files = directory / "n1"
    for left in ("raft", "raft/lock", "raft/default", "raft/default/log/lock", "db.sqlite3", "."):
        chown_to_nobody(files)
        assert as_nobody(files / "db.sqlite3") == ""
        os.chown(files / left, 0, 0)
        (files / left).chmod(0o700)
        text = as_nobody(files / "db.sqlite3")
        assert text.startswith(
            f"{files / left} is owned by root, but this process is running as nobody."
        )
        assert f"must own everything in {files / 'raft'}" in text


@as_root
def test_error_for_a_write_protected_file_says_so(directory: Path) -> None:
    database = directory / "db.sqlite3"
    database.touch(mode=0o444)
    os.chown(database, NOBODY, NOBODY)
    os.chown(directory, NOBODY, NOBODY)
    assert "db.sqlite3 is write-protected, even for its owner, nobody" in as_nobody(database)


def test_nodes_start_although_an_app_writes_in_ready(tmp_path: Path) -> None:
    """If a raftnode waited for its own write, it could never start."""
    with Cluster(
        tmp_path, django_settings="tests.system.cluster.eager.settings", COMMIT_TIMEOUT_S=30
    ) as cluster:
        cluster.start()  # On this first start, the table does not exist yet.
        cluster.leader()
        cluster.django_settings = "tests.support.project.settings"
        cluster.worker("n1").call("migrate")
        cluster.django_settings = "tests.system.cluster.eager.settings"
        cluster.kill()  # This leaves stale socket files behind.
        cluster.start()
        cluster.leader()
        for name in cluster.names:
            cluster.stop(name)
        cluster.start()
        cluster.leader()
        assert cluster.worker("n2").call("items", "started") == {"started": 0}
        assert "AppConfig.ready() of tests.system.cluster.eager failed" in cluster.log_of("n1")
        assert "running in the raftnode's own process" in cluster.log_of("n1")
        cluster.assert_quiet_logs()


def test_failed_session_save_returns_503_and_keeps_the_session(tmp_path: Path) -> None:
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        with mock.patch.dict(cluster.settings, COMMIT_TIMEOUT_S=2):
            impatient = cluster.worker("n1")
        status, _, _, cookie = worker.call("remember", "first")
        assert status == 200
        cluster.kill("n2", "n3")
        for session in (cookie, ""):  # Try with an existing session, and then with a new session.
            status, retry_after, text, _ = impatient.call("remember", "lost", session)
            # An existing session cannot even be read.
            assert (status, retry_after) == (503, "5" if session else "")
            assert ("Temporarily unavailable" if session else "Nothing was saved") in text
        log = (tmp_path / "n1" / "worker.log").read_text()
        assert "503 for /remember/lost because the session could not be saved: " in log
        assert "session was deleted" not in log
        cluster.start("n2", "n3")
        cluster.leader()
        status, _, value, same = worker.call("remember", "second", cookie)
        # If n1 was the leader, its log may contain the failed write, which can now be committed.
        assert (status, same) == (200, cookie)
        assert value in {"first", "lost"}


def test_asgi_server_does_not_leak_file_descriptors(machine: Cluster) -> None:
    """The server uses `CONN_MAX_AGE = None`, which is appropriate for WSGI servers."""
    statuses, files = machine.worker("n1").call("serve_asgi", 20, 10)
    assert statuses == [200], (machine.directory / "n1" / "worker.log").read_text()[-3000:]
    assert files < 100


def test_status_on_another_node_reports_a_node_that_stopped_applying(tmp_path: Path) -> None:
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        worker.call("create_item", "before")
        cluster.assert_equal()
        with closing(sqlite3.connect(cluster.database("n3"))) as connection:
            connection.execute("DROP TABLE raftdjango_state")
        worker.call("create_item", "after")
        wait_until(lambda: "has stopped applying" in cluster.log_of("n3"), "n3 to stop applying")

        def unexpected_status() -> str:
            text = cluster.raftctl("n1", "status")
            rows = [line.endswith("not ready") for line in text.splitlines() if "http://" in line]
            is_named = "n3 is not ready. The node has stopped applying entries" in text
            return "" if is_named and rows == [False, False, True] else f"the status is\n{text}"

        wait_while(unexpected_status, "n3 to be the only node that is not ready")


@pytest.mark.slow
def test_node_is_not_ready_until_it_has_caught_up(tmp_path: Path) -> None:
    """A load balancer must not send users to a machine that has no tables yet."""
    with Cluster(tmp_path, COMMIT_TIMEOUT_S=30) as cluster:
        cluster.start_and_migrate()
        cluster.kill("n3")
        cluster.lose_database("n3")
        cluster.worker("n1").call("given", "away", 800)
        committed = cluster.await_status("n1")["commit_index"]
        cluster.start("n3")
        # Poll rapidly, so that a brief period of premature readiness is not missed.
        with mock.patch.object(waiting, "PAUSE_S_MAX", waiting.PAUSE_S_MIN):
            assert cluster.await_ready("n3")["applied_index"] >= committed
