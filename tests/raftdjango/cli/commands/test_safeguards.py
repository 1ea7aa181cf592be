"""The commands that replace data stop when they should. Each test has a real single-node site."""

import os
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path

import pytest

from tests import ROOT
from tests.raftdjango.init.small_project import SmallProject
from tests.raftdjango.ops.databases import rows, stock_database
from tests.support.harness.forked_python import run_python
from tests.system.init.checkout import stop_raftnode

pytestmark = pytest.mark.cluster

RAFTCTL = """
import sys
from django.core.management import execute_from_command_line
{setup}
execute_from_command_line(["manage.py", "raftctl", *{arguments!r}])
"""


class Site(SmallProject):
    def raftctl(self, command, *, status=0, setup=""):
        """Run a subcommand, after running the code `setup` in the same process."""
        code = RAFTCTL.format(setup=setup, arguments=command.split())
        result = run_python(["-c", code], cwd=self.root)
        output = (result.stdout + result.stderr).decode()
        assert result.returncode == status, output
        assert "Traceback" not in output
        return output

    def write(self, *statements, alias="default"):
        self.shell(
            "from django.db import connections\n"
            f"for sql in {statements!r}: connections[{alias!r}].cursor().execute(sql)"
        )

    def names(self, file="db.sqlite3"):
        return {name for (name,) in rows(self.root / file, "SELECT name FROM shop_item")}

    def break_database(self, pattern, fault):
        """Stop the raftnode, and then delete or corrupt a database file."""
        stop_raftnode(self.root)
        [database] = self.root.glob(pattern)
        if fault == "corrupt page":
            with closing(sqlite3.connect(database)) as connection:
                connection.execute("CREATE TABLE victim (id)")
                sql = "SELECT rootpage FROM sqlite_master WHERE name = 'victim'"
                [(page,)] = connection.execute(sql)
            with database.open("r+b") as file:
                file.seek((page - 1) * 4096)
                file.write(b"corrupt")
            return
        for suffix in ("", "-wal", "-shm"):
            Path(f"{database}{suffix}").unlink(missing_ok=True)
        if fault == "corrupt":
            database.write_bytes(b"corrupt" * 1000)


@pytest.fixture
def site(monkeypatch):
    """A site with a cache. Its original data, a pen and ink, is also in db.sqlite3.before."""
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.settings")
    monkeypatch.setenv("PYTHONPATH", str(ROOT))
    # pytest's directories can be too long for the path of a Unix socket.
    with tempfile.TemporaryDirectory() as directory:
        site = Site(Path(directory), None)
        site.add_settings("from raftdjango.settings import *", "configure(globals(), cache=True)")
        stock_database(site.root / "db.sqlite3", "CREATE UNIQUE INDEX once ON shop_item (name);")
        site.raftctl("adopt --yes")
        yield site
        stop_raftnode(site.root)


def test_restore_without_an_undo_point_needs_a_second_confirmation(site):
    setup = """
import django, io
from unittest import mock
django.setup()
from raftdjango.ops.restore import undo_steps
undo_steps.create_undo_point = mock.Mock(side_effect=undo_steps.OperationAborted("No space."))
sys.stdin = io.StringIO({!r})
sys.stdin.isatty = lambda: True
"""
    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    declining = setup.format("yes\nyes\nno\n")
    output = site.raftctl("restore db.sqlite3.before", setup=declining, status=1)
    assert "This restore cannot be undone. No space." in output
    assert site.names() == {"pen", "ink", "nib"}
    site.raftctl("restore db.sqlite3.before", setup=setup.format("yes\n" * 3))
    assert site.names() == {"pen", "ink"}

    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    in_script = setup.format("") + "sys.stdin.isatty = lambda: False\n"
    for line in ("restore db.sqlite3.before --yes", "adopt db.sqlite3.before --yes"):
        assert "Pass --allow-no-undo" in site.raftctl(line, setup=in_script, status=1)
    assert site.names() == {"pen", "ink", "nib"}
    site.raftctl("restore db.sqlite3.before --yes --allow-no-undo", setup=in_script)
    assert site.names() == {"pen", "ink"}


def test_live_database_is_not_restored_over_itself(site):
    """Such a restore would lose the writes that are made while the file is being copied."""
    (site.root / "link").symlink_to("db.sqlite3")
    assert "already the cluster's database" in site.raftctl("restore link --yes", status=1)


def test_missing_rows_with_conflicts_are_skipped_only_on_request(site):
    site.write(
        "DELETE FROM shop_code",
        "DELETE FROM shop_item",
        "INSERT INTO shop_item (name) VALUES ('pen')",
    )
    command = "restore db.sqlite3.before --missing-rows shop_item --yes"
    assert "add --skip-conflicts" in site.raftctl(command, status=1)
    assert site.names() == {"pen"}
    assert "shop_item 1: UNIQUE" in site.raftctl(f"{command} --skip-conflicts")
    assert site.names() == {"pen", "ink"}

    # A needless undo backup would displace an earlier undo backup.
    undo_backups = site.files("before-restore-*")
    assert undo_backups
    assert "no rows to restore" in site.raftctl(f"{command} --skip-conflicts")
    assert site.files("before-restore-*") == undo_backups


def test_missing_rows_empty_the_cache_only_with_consent(site):
    def has_code():
        script = "from django.core.cache import cache; print('code is', cache.get('code'))"
        return "code is 1" in site.shell(script)

    terminal = "import io; sys.stdin = io.StringIO('2\\nyes\\n'); sys.stdin.isatty = lambda: True"
    command = "restore db.sqlite3.before --missing-rows shop_item"
    site.shell("from django.core.cache import cache; cache.set('code', 1)")
    site.write("DELETE FROM shop_code", "DELETE FROM shop_item")
    assert "--keep-cache" in site.raftctl(f"{command} --yes", status=1)
    assert has_code()

    output = site.raftctl(command, setup=terminal)
    assert "indexes that your code maintains were not rebuilt" in output
    assert site.names() == {"pen", "ink"}
    assert has_code()

    site.write("DELETE FROM shop_code", "DELETE FROM shop_item")
    site.raftctl(f"{command} --yes --empty-cache")
    assert not has_code()


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("command", ["recover", "clone"])
@pytest.mark.parametrize("fault", ["missing", "corrupt", "corrupt page"])
def test_new_cluster_replaces_an_unusable_cache_and_keeps_the_data(site, command, fault):
    import_cache = "from django.core.cache import cache; "
    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    site.shell(import_cache + "cache.set('key', 1)")
    site.break_database("*cache.sqlite3", fault)

    assert "will start empty" in site.raftctl(f"{command} --yes")

    assert site.shell(import_cache + "print(cache.add('key', 2))") == "True"
    site.write("INSERT INTO shop_item (name) VALUES ('pad')")
    assert site.names() == {"pen", "ink", "nib", "pad"}


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["missing", "corrupt"])
def test_clone_from_a_backup_explains_how_to_replace_an_unusable_database(site, fault):
    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    site.break_database("db.sqlite3", fault)
    command = "clone db.sqlite3.before --yes"
    assert "raftctl set-aside --all" in site.raftctl(command, status=1)
    site.raftctl("set-aside --all --yes")
    site.raftctl(command)
    site.write("INSERT INTO shop_item (name) VALUES ('pad')")
    assert site.names() == {"pen", "ink", "pad"}


@pytest.mark.parametrize("command", ["recover --yes", "clone --yes", "admit-plain"])
def test_root_may_not_create_files_that_the_raftnode_cannot_open(site, command):
    [lock] = site.root.glob("*/lock")
    if os.geteuid() == 0:
        os.chown(lock, 65534, 65534)
    identities = site.files("identity.json")
    output = site.raftctl(command, setup="import os; os.geteuid = lambda: 0", status=1)
    assert "Run the command as that user" in output
    assert site.files("identity.json") == identities
    assert not site.files("_plain-peers")


@pytest.mark.parametrize("file", ["saved", "db.sqlite3"], ids=["another file", "in place"])
def test_adopt_repeats_the_tasks_of_a_backup_only_after_an_answer(site, file):
    site.add_settings("DEBUG = False")
    site.raftctl("backup saved")
    with closing(sqlite3.connect(site.root / "saved")) as backup, backup:
        backup.execute("CREATE TABLE raft_outbox (id integer PRIMARY KEY, task, task_id, error)")
        backup.execute("INSERT INTO raft_outbox VALUES (1, 'shop.charge', 'a', '')")
    if file != "saved":
        site.break_database(file, "missing")
        (site.root / "saved").rename(site.root / file)

    question = site.raftctl(f"adopt {file} --yes", status=1)
    assert "shop.charge" in question
    assert "--hold-tasks" in question
    site.raftctl(f"adopt {file} --yes --hold-tasks")
    [(error,)] = rows(site.root / "db.sqlite3", "SELECT error FROM raft_outbox")
    assert "was held" in error


@pytest.fixture
def two_databases(site):
    """The site, with the same data in a second database."""
    site.add_settings(
        "DATABASES['other'] = {**DATABASES['default'], 'NAME': BASE_DIR / 'other.sqlite3'}"
    )
    stock_database(site.root / "other.sqlite3")
    site.raftctl("adopt --yes")
    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    return site


@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("fault", ["missing", "corrupt", "corrupt page"])
def test_backup_of_all_databases_continues_after_a_failure(two_databases, fault):
    site = two_databases
    site.break_database("db.sqlite3", fault)
    output = site.raftctl("backup all --all --timeout 1", status=1)
    assert "Database default was not backed up" in output
    assert {path.name for path in (site.root / "all").iterdir()} == {
        "other.sqlite3",
        "manifest.json",
    }
    assert site.names("all/other.sqlite3") == {"pen", "ink"}


@pytest.mark.slow
def test_daily_backup_supersedes_an_earlier_manual_backup(two_databases):
    site = two_databases
    site.add_settings("RAFTDJANGO['BACKUPS'] = BASE_DIR / 'all'")
    site.raftctl("backup all --all")
    site.write("INSERT INTO shop_item (name) VALUES ('pad')")
    site.raftctl("autobackup --force")
    site.write("DELETE FROM shop_item WHERE name IN ('nib', 'pad')")

    for arguments in ("all --all", "all --all --yes", "--run latest --missing-rows shop_item"):
        assert "shop_item" in site.raftctl(f"restore {arguments} --dry-run")
    assert site.names() == {"pen", "ink"}
    assert not site.files("before-restore-*")

    site.raftctl("restore all --all --yes")
    assert site.names() == {"pen", "ink", "nib", "pad"}


def test_partial_restore_is_reported_and_can_be_repeated(two_databases):
    setup = """
import django
django.setup()
from raftdjango.ops.restore.pending import OperationAborted, PendingRestore
original = PendingRestore.{step}
def fail(self, *arguments):
    if self._alias == "other":
        raise OperationAborted("There is no majority.")
    return original(self, *arguments)
PendingRestore.{step} = fail
"""
    site = two_databases
    import_cache = "from django.core.cache import cache; "
    site.raftctl("backup all --all")
    for alias in ("default", "other"):
        site.write("INSERT INTO shop_item (name) VALUES ('pad')", alias=alias)
    site.shell(import_cache + "cache.set('key', 'pad')")
    command = "restore all --all --yes"

    for step in ("prepare", "send"):
        output = site.raftctl(command, setup=setup.format(step=step), status=1)
        assert "No other database was restored." in output
        assert "pad" in site.names()

    output = site.raftctl(command, setup=setup.format(step="commit"), status=1)
    assert "Only the following databases were restored: default." in output
    assert "pad" not in site.names()
    assert "pad" in site.names("other.sqlite3")
    assert site.shell(import_cache + "print(cache.get('key'))") == "None"

    site.raftctl(command)
    assert "pad" not in site.names() | site.names("other.sqlite3")
    # The undo backup from the failed attempt is the only copy of the replaced row.
    undo_backups = site.files("default/before-restore-*")
    assert any("pad" in site.names(path) for path in undo_backups)
