"""A process skips Python's teardown only if no buffered data can be lost."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="The quick exit needs /proc.")

SCRIPT = """
import sqlite3, tempfile
from django.conf import settings
from raftdjango.conf import ENGINE
from raftdjango.web.quick_exit import exit_if_safe

settings.configure(DATABASES=dict(default=dict(ENGINE=ENGINE, NAME="db")))
database = sqlite3.connect("db")
database.executescript("PRAGMA journal_mode = WAL; CREATE TABLE t (x)")
{statement}
exit_if_safe()
print("teardown")
"""


@pytest.mark.parametrize(
    ("statement", "needs_teardown"),
    [
        ("files = [tempfile.TemporaryFile(), open(tempfile.__file__)]", False),
        ("file = open('db.log', 'a+')", True),
        ("import dbm.dumb, shelve; shelf = shelve.Shelf(dbm.dumb.open('shelf'))", True),
    ],
)
def test_which_open_files_need_the_teardown(tmp_path, statement, needs_teardown):
    command = [sys.executable, "-c", SCRIPT.format(statement=statement)]
    output = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert ("teardown" in output) == needs_teardown
