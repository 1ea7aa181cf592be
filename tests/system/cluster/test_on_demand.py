"""In a project without `NODES`, the raftnode starts on demand and exits when it is unused."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import sqlite3
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import requests
from django.test import override_settings

from raftdjango.backends.node_client import starter
from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.backends.node_client.wakeups import WakeupConnection
from raftdjango.conf import Settings
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.on_demand_files import (
    claim,
    is_locked,
    on_demand_port,
    read_report,
)
from raftdjango.node.errors import StartupError
from raftdjango.node.raft.opening import open_group
from raftdjango.node.sole_member import check_logs
from tests.support.harness import Cluster
from tests.support.harness.ports import free_ports
from tests.support.node.wakeups import next_changes
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.cluster import lone_users
from tests.system.cluster.lone_users import Project

new_project = lone_users.new_project
project = lone_users.project


def test_node_starts_on_first_write_and_exits_after_the_last_process(
    project: Project, new_project: Callable[..., Project]
) -> None:
    users = [project.user() for _ in range(3)]
    neighbour = new_project()
    migrate = neighbour.user("migrate")
    assert users[0].call("manage('check')").startswith("System check identified no issues")
    assert users[1].call("sql('SELECT 1')") == [[1]]
    assert "starts automatically when a write needs it" in users[2].call(
        "manage('raftctl', 'status')"
    )
    assert not project.data_dir.exists()

    for user in users:
        user.begin("create_table() or write()")
    assert [user.result() for user in users] == [None] * 3
    assert project.rows() == 3
    assert on_demand_port(project.data_dir) not in {0, 7001}
    status_url = f"http://127.0.0.1:{on_demand_port(project.data_dir)}/raft/v1/default/status"
    assert requests.get(status_url, timeout=TIMEOUT_S).status_code == 401, "for other local users"
    assert "n1: matches the other members" in users[0].call("manage('raftctl', 'verify')")

    # Simulate Ctrl-C in two terminals. Their pipes must close although the node keeps running.
    for user in users[:2]:
        os.killpg(user.pid, signal.SIGINT)
        user.communicate(timeout=TIMEOUT_S)
    # The last process keeps only a pooled connection, which must keep the node running beyond its
    # idle timeout.
    users[2].call("connection.close()")
    output, errors = migrate.communicate(timeout=TIMEOUT_S)
    assert "Applying auth.0001_initial... OK" in output, errors
    wait_until(lambda: not neighbour.is_running(), "the end of the neighbour's node")
    assert users[2].call("write() or count()") == 4
    # A connection that only waits for changes must not keep the node running.
    socket_path = Settings(node_id="n1", data_dir=project.data_dir).socket_path("default")
    with closing(WakeupConnection(socket_path, "default", project.database)) as waiting:
        assert next_changes(waiting, "note") == {"note"}
        waiting.wait_for(frozenset({"note"}))
        users[2].kill()
        wait_until(lambda: not project.is_running(), "the end of the node")
    assert project.log().count("started on demand") == 1
    assert project.log().endswith("Stopped raftnode n1.\n")


def test_no_write_fails_while_raftnodes_exit_and_take_over(project: Project) -> None:
    writer = project.user()
    writer.call("create_table()")
    writer.begin("write_until('stop')")

    def wait_for_writes() -> None:
        rows = project.rows()
        wait_until(lambda: project.rows() > rows + 4, "more rows")

    for starts, number in enumerate((signal.SIGTERM, signal.SIGKILL), 1):
        wait_for_writes()
        os.kill(project.pid(), number)
        wait_until(lambda n=starts: project.log().count("on demand") > n, "the next node")
    wait_for_writes()
    raftnode = project.user("raftnode", "-v0", LISTEN=f"127.0.0.1:{free_ports(1)[0]}")
    assert "raftnode n1 ready\n" in raftnode.stdout
    assert project.pid() == raftnode.pid
    assert not project.is_running()
    wait_for_writes()
    raftnode.terminate()
    assert raftnode.wait() == 0
    wait_for_writes()
    (project.directory / "stop").touch()
    assert writer.result() == project.rows()
    assert "Traceback" not in project.log()


def test_node_handles_added_outdated_and_deleted_databases(project: Project) -> None:
    first = project.user()
    project.files["other"] = "other.sqlite3"
    second = project.user()
    assert first.call("create_table() or write()") is None
    assert second.call("sql('CREATE TABLE t (id integer PRIMARY KEY)', 'other')") == []
    assert first.call("write() or count()") == 2

    # Simulate a power failure that loses the latest writes in the database, but not in the log.
    with closing(sqlite3.connect(project.database)) as connection:
        connection.execute("VACUUM INTO ?", [str(project.directory / "older")])
    assert first.call("write() or connections.close_all()") is None
    second.call("connections.close_all()")
    os.kill(project.pid(), signal.SIGKILL)
    wait_until(lambda: not project.is_running(), "the end of the node")
    for file in project.directory.glob("db.sqlite3*"):
        file.unlink()
    (project.directory / "older").rename(project.database)
    assert second.call("count()") == 3

    # Delete all files while the node is still running.
    second.call("write() or connections.close_all()")
    with (project.data_dir / layout.ON_DEMAND).open() as old:
        shutil.rmtree(project.data_dir)
        for file in project.directory.glob("*.sqlite3*"):
            file.unlink()
        wait_until(lambda: not is_locked(Path(f"/dev/fd/{old.fileno()}")), "the old node's end")
    assert not project.data_dir.exists()


def test_deleted_database_is_rebuilt_only_on_request(project: Project) -> None:
    def delete_the_file() -> None:
        claim(project.data_dir).release()
        project.database.unlink()

    user = project.user()
    assert user.call("create_table() or write() or connections.close_all()") is None
    delete_the_file()
    assert "back instead, run 'manage.py raftnode'" in user.call("count()")
    assert not project.database.exists()
    raftnode = project.user("raftnode", "-v0", LISTEN=f"127.0.0.1:{free_ports(1)[0]}")
    assert "raftnode n1 ready\n" in raftnode.stdout
    raftnode.terminate()
    assert raftnode.wait() == 0
    assert project.rows() == 1
    delete_the_file()
    with closing(sqlite3.connect(project.database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    assert "run 'raftdjango reset'" in user.call("manage('migrate')")
    assert "is now empty" in user.call("reset()")
    assert user.call("create_table() or count()") == 0


def test_files_can_be_copied_and_moved_as_soon_as_the_last_process_has_exited(
    project: Project, new_project: Callable[..., Project]
) -> None:
    user = project.user()
    assert user.call("create_table() or write()") is None
    with closing(sqlite3.connect(project.database)) as viewer:
        viewer.execute("SELECT * FROM note").fetchall()
        assert user.communicate() == ("", "")
        assert not project.is_running()
        saved = shutil.copy(project.database, project.directory.with_name("saved"))
    assert project.rows(saved) == 1

    # The new path is also far too long for the address of a socket.
    moved = new_project(project.directory.rename(project.directory.with_name("x" * 250)))
    user = moved.user()
    assert "no issues" in user.call("manage('check')")
    assert user.communicate("write() or count()") == ("2\n", "")
    shutil.copy(saved, moved.database)
    user = moved.user()
    assert "run 'raftdjango reset'" in user.call("write()")
    assert "default continues from" in user.call("reset()")
    assert user.call("count()") == 1


def test_open_transaction_can_commit_after_the_process_has_left(project: Project) -> None:
    user = project.user()
    assert user.call("create_table() or transaction.set_autocommit(False) or write()") is None
    user.call("sys.modules['raftdjango.backends.node_client.starter']._leave_raftnode()")
    assert not project.is_running()
    # An exit handler that the project's settings have registered runs after raftdjango's handler.
    assert user.call("transaction.commit() or count()") == 1


def test_a_backup_after_a_power_cut_has_all_writes(project: Project) -> None:
    user = project.user()
    older = project.directory / "older"
    backup = project.directory / "backup"
    user.call("create_table()")
    with closing(sqlite3.connect(project.database)) as connection:
        connection.execute("VACUUM INTO ?", [str(older)])
    assert user.call("write() or connections.close_all()") is None
    os.kill(project.pid(), signal.SIGKILL)
    wait_until(lambda: not project.is_running(), "the end of the node")
    for file in project.directory.glob("db.sqlite3*"):
        file.unlink()
    older.rename(project.database)
    assert "Saved and verified a backup" in user.call(f"manage('raftctl', 'backup', '{backup}')")
    assert project.rows(backup) == 1


def test_member_of_a_larger_cluster_is_not_started_on_demand(
    new_project: Callable[..., Project],
) -> None:
    directory = new_project().directory
    with Cluster(directory, size=2) as cluster:
        cluster.start()
        cluster.await_ready("n1")
    member = new_project(directory / "n1")
    user = member.user()
    create = "sql('CREATE TABLE t (id integer PRIMARY KEY)')"
    log = {path: path.read_bytes() for path in member.data_dir.glob("default/log/*.wal")}
    assert f"{member.database} belongs to a cluster that includes n2, but" in user.call(create)
    assert "belongs to a cluster that includes n2" in user.call("reset(status=1)")
    user.call("connection.close()")
    for file in member.directory.glob("db.sqlite3*"):
        file.unlink()
    assert f"{member.data_dir / 'default'} belongs to a cluster that includes n2, but" in user.call(
        create
    )
    assert read_report(member.data_dir).phase == "failed"

    user.call("connection.close()")
    member.make_ordinary()
    assert "belongs to a cluster that includes n2" in user.call("manage('raftctl', 'adopt')")
    assert log == {path: path.read_bytes() for path in log} != {}

    # A node without a log may still have voted if it has contacted its peers.
    shutil.rmtree(member.data_dir / "default" / "log")
    with pytest.raises(StartupError, match="belongs to a cluster that includes n2"):
        check_logs(Settings(data_dir=member.data_dir), ["default"])


def test_node_is_not_started_on_demand_if_nodes_is_set() -> None:
    assert starter.starter_for("default") is not None
    with override_settings(RAFTDJANGO={"NODES": {"n1": "http://127.0.0.1:7001"}}):
        assert starter.starter_for("default") is None


def test_failed_start_reports_the_reason(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(starter, "replicated_aliases", list)
    start = starter.Starter(Settings(data_dir=tmp_path), "default").start
    # Under uWSGI, the starter has to find Python in the virtual environment.
    monkeypatch.setattr(sys, "executable", "/usr/bin/uwsgi")
    monkeypatch.setattr(starter, "LAUNCH_SCRIPT", "import missing")
    with pytest.raises(
        ClusterUnavailable, match=r"exited during startup.*ModuleNotFoundError: No module"
    ):
        start()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    with pytest.raises(ClusterUnavailable, match=r"python3\.\d+ executable was not found"):
        start()
    assert not is_locked(tmp_path / layout.ON_DEMAND)


def test_a_database_is_adopted_in_place(project: Project) -> None:
    project.make_ordinary(page_size=1024)
    user = project.user()
    earlier = project.directory / "db.sqlite3.before"
    earlier.write_text("a file of the user's")
    user.call("leave_in_wal()")
    for use in ("write()", "create_table()", "manage('migrate')"):
        assert "run 'manage.py raftctl adopt' to import it" in user.call(use)
    assert not project.data_dir.exists()

    with closing(sqlite3.connect(project.database, isolation_level=None)) as other:
        other.execute("CREATE TABLE keyless (a)")
        assert "cannot be replicated. Nothing was changed" in user.call(
            "manage('raftctl', 'adopt')"
        )
        other.execute("DROP TABLE keyless")
        assert "Another program is using" in user.call("manage('raftctl', 'adopt')")
    user.call("leave_in_wal()")
    assert f"kept as {earlier}-2." in user.call(f"manage('raftctl', 'adopt', '{project.database}')")
    assert "nothing to adopt" in user.call("manage('raftctl', 'adopt')")
    assert user.call("write() or sql('SELECT * FROM note')") == [
        [1, "old"],
        [3, "late"],
        [4, "late"],
        [5, "new"],
    ]
    assert project.rows(project.directory / "db.sqlite3.before-2") == 3
    assert earlier.read_text() == "a file of the user's"


def test_adopt_fails_if_another_program_writes_meanwhile(project: Project) -> None:
    project.make_ordinary()
    with closing(sqlite3.connect(project.database)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    assert "Another program is using" in project.user().call("adopt_beside_requests()")
    assert project.rows() == 2


def test_database_cannot_be_used_without_its_own_log(project: Project) -> None:
    user = project.user()
    assert user.call("create_table() or write() or connections.close_all()") is None
    claim(project.data_dir).release()

    # Writes to a scratch copy would reach the real database through the log.
    project.files["default"] = "scratch.sqlite3"
    shutil.copy(project.database, project.directory / "scratch.sqlite3")
    assert f"contains the log of {project.database.resolve()}" in project.user().call("write()")

    shutil.rmtree(project.data_dir)
    assert "raftnode.log for other remedies" in user.call("write()")
    assert "raftctl recover" in project.log()
    user.call("manage('raftctl', 'recover', '--yes')")
    assert user.call("write() or count()") == 2


def test_adopting_survives_a_kill_at_every_step(project: Project) -> None:
    user = project.user()
    kept = project.directory / "db.sqlite3.before"
    settings = Settings(nodes={"n1": "http://127.0.0.1:7001"}, data_dir=project.data_dir)
    for point in itertools.count(1):
        shutil.rmtree(project.directory)
        project.directory.mkdir()
        project.make_ordinary()
        original = project.database.read_bytes()
        if not (code := user.call(f"adopt_and_die({point})")):
            break
        assert code == -signal.SIGKILL
        assert project.rows() == 1
        assert original in [file.read_bytes() for file in (project.database, kept) if file.exists()]
        assert user.call("adopt_and_die(0)") == 0
        assert list(project.directory.glob("*.before*")) == [kept]
        assert kept.read_bytes() == original
        open_group(settings, "default", project.database).close()
        assert project.rows() == 1
    assert point > 7


def test_half_replaced_file_still_gets_adoption_instructions(
    project: Project, tmp_path: Path
) -> None:
    project.make_ordinary()
    with closing(sqlite3.connect(project.database, isolation_level=None)) as connection:
        connection.executescript(
            "PRAGMA cache_size = 1; BEGIN; INSERT INTO note (text) VALUES (zeroblob(1000000))"
        )
        shutil.copytree(project.directory, tmp_path, dirs_exist_ok=True)
    assert "manage.py raftctl adopt" in adoption_instructions(tmp_path / "db.sqlite3")
