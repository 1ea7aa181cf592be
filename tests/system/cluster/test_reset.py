"""After a developer has deleted or replaced a database, the advised `raftdjango reset` works."""

import os
import shutil
import signal
import sqlite3
from contextlib import closing

import pytest

from raftdjango.conf import RESERVED_FOR
from raftdjango.formats.data_dir.on_demand_files import claim
from raftdjango.formats.data_dir.replica_marker import mark_as_replica
from tests.support.harness.ports import free_ports
from tests.support.waiting import wait_until
from tests.system.cluster import lone_users

new_project = lone_users.new_project
project = lone_users.project

ADVICE = "run 'raftdjango reset'"
NOTHING_TO_DO = "nothing needs to be reset"


def stop(project, user):
    user.call("connections.close_all()")
    claim(project.data_dir).release()


def test_an_earlier_copy_a_plain_file_and_a_deleted_file(project):
    user = project.user(ARCHIVE=str(project.directory / "archive"))
    assert NOTHING_TO_DO in user.call("reset()")
    user.call("create_table() or write()")
    assert NOTHING_TO_DO in user.call("reset()")
    earlier = project.database.read_bytes()
    user.call("write() or write()")

    stop(project, user)
    log = {path.read_bytes() for path in project.data_dir.rglob("*.wal")}
    project.database.write_bytes(earlier)
    assert ADVICE in user.call("write()")
    user.call("interrupt_reset('rename')")
    assert "default continues from" in user.call("reset()")
    assert NOTHING_TO_DO in user.call("reset()")
    assert user.call("write() or count()") == 2

    stop(project, user)
    project.database.unlink()
    project.make_ordinary()
    assert ADVICE in user.call("manage('migrate')")
    assert "original file is kept" in user.call("reset()")
    assert user.call("write() or sql('SELECT text FROM note')") == [["old"], ["new"]]

    stop(project, user)
    project.database.unlink()
    assert ADVICE in user.call("manage('migrate')")
    user.call("interrupt_reset('move')")
    assert "default is now empty" in user.call("reset()")
    assert user.call("create_table() or write() or count()") == 1
    assert log < {path.read_bytes() for path in project.data_dir.rglob("*.wal")}


def test_a_colleagues_file_among_several_databases(project, new_project):
    colleague = new_project()
    author = colleague.user()
    author.call("create_table() or write() or write()")
    stop(colleague, author)
    project.files |= {"files": "files.sqlite3", "cache": "cache.sqlite3"}
    user = project.user()
    for alias in project.files:
        assert user.call(f"sql('CREATE TABLE mine (id integer PRIMARY KEY)', '{alias}')") == []
    user.call(f"settings.DATABASES['cache'].update({{{RESERVED_FOR!r}: 'cache'}})")
    stop(project, user)

    shutil.copy(project.directory / "files.sqlite3", project.database)
    assert "is a copy of the database 'files'" in user.call("reset(status=1)")
    shutil.copy(colleague.database, project.database)
    assert ADVICE in user.call("write()")
    (port,) = free_ports(1)
    assert ADVICE in project.user("raftnode", LISTEN=f"127.0.0.1:{port}").communicate()[1]
    assert "files is unchanged" in user.call("reset()")
    assert user.call("write() or count()") == 3
    assert user.call("sql('SELECT * FROM mine', 'files')") == []
    assert "no such table" in user.call("sql('SELECT * FROM mine', 'cache')")


def test_only_the_wal_of_the_former_database_is_set_aside(project):
    project.make_ordinary()
    plain = project.database.rename(project.directory / "plain")
    user = project.user()
    user.call("create_table() or write() or write() or connections.close_all()")
    os.kill(project.pid(), signal.SIGKILL)
    wait_until(lambda: not project.is_running(), "the end of the node")
    wal = project.directory / "db.sqlite3-wal"
    content = wal.read_bytes()
    assert NOTHING_TO_DO in user.call("reset()")

    def copy_is_newer():
        shutil.copy2(plain, project.database)
        return project.database.stat().st_ctime_ns > wal.stat().st_ctime_ns

    wait_until(copy_is_newer, "a tick of the file system's clock")
    assert "-wal was older than the database" in user.call("reset()")
    assert user.call("sql('SELECT text FROM note')") == [["old"]]
    (kept,) = project.directory.glob("*-wal.set-aside-*")
    assert kept.read_bytes() == content


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_changed_permissions_do_not_discard_the_latest_writes(project, has_checkpoint):
    user = project.user()
    user.call("create_table() or write()")
    if has_checkpoint:
        stop(project, user)
    user.call("write() or connections.close_all()")
    os.kill(project.pid(), signal.SIGKILL)
    wait_until(lambda: not project.is_running(), "the end of the node")
    wal = project.directory / "db.sqlite3-wal"

    def database_is_newer():
        project.database.chmod(0o600)
        return project.database.stat().st_ctime_ns > wal.stat().st_ctime_ns

    wait_until(database_is_newer, "a tick of the file system's clock")
    assert f"touch {wal}" in user.call("reset(status=1)")
    wal.touch()
    assert NOTHING_TO_DO in user.call("reset()")
    assert user.call("count()") == 2


def test_files_that_cannot_be_reset_are_left_unchanged(project):
    user = project.user()
    project.make_ordinary()
    with closing(sqlite3.connect(project.database)) as server:
        server.executescript("PRAGMA journal_mode = WAL; SELECT * FROM note")
        assert "Stop the development server" in user.call("reset(status=1)")
    project.database.write_text("This is not a database.")
    assert "is corrupt" in user.call("reset(status=1)")
    mark_as_replica(project.data_dir)
    assert "DATA_DIR of a replica" in user.call("reset(status=1)")
    user.call("settings.RAFTDJANGO.update(NODES={'n1': 'http://127.0.0.1:7001'})")
    assert "RAFTDJANGO['NODES'] is set" in user.call("reset(status=1)")
    assert project.database.read_text() == "This is not a database."
