"""The commands that replace data stop when they should. Each test has a real single-node site."""

import tempfile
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

    def write(self, *statements):
        self.shell(
            "from django.db import connection\n"
            f"for sql in {statements!r}: connection.cursor().execute(sql)"
        )

    def names(self, file="db.sqlite3"):
        return {name for (name,) in rows(self.root / file, "SELECT name FROM shop_item")}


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
from raftdjango.ops.restore import execution
execution.create_undo_point = mock.Mock(side_effect=execution.OperationAborted("No space."))
sys.stdin = io.StringIO({!r})
sys.stdin.isatty = lambda: True
"""
    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    output = site.raftctl("restore db.sqlite3.before", setup=setup.format("yes\nno\n"), status=1)
    assert "This restore cannot be undone. No space." in output
    assert site.names() == {"pen", "ink", "nib"}
    site.raftctl("restore db.sqlite3.before", setup=setup.format("yes\nyes\n"))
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


@pytest.mark.parametrize(
    ("command", "fault"), [("recover", "missing"), ("recover", "corrupt"), ("clone", "corrupt")]
)
def test_new_cluster_replaces_an_unusable_cache_and_keeps_the_data(site, command, fault):
    import_cache = "from django.core.cache import cache; "
    site.write("INSERT INTO shop_item (name) VALUES ('nib')")
    site.shell(import_cache + "cache.set('key', 1)")
    stop_raftnode(site.root)
    [cache] = site.root.glob("*cache.sqlite3")
    for path in site.root.glob(f"{cache.name}*"):
        path.unlink()
    if fault == "corrupt":
        cache.write_bytes(b"corrupt" * 1000)

    assert "will start empty" in site.raftctl(f"{command} --yes")

    assert site.shell(import_cache + "print(cache.add('key', 2))") == "True"
    site.write("INSERT INTO shop_item (name) VALUES ('pad')")
    assert site.names() == {"pen", "ink", "nib", "pad"}
