"""A project that replaces the `sqlite3` module gets an error that says what to do."""

import os
import subprocess
import sys

import pytest

from tests import ROOT

pytestmark = pytest.mark.extended

# Like pysqlite3, the substitute has no constants for extended result codes.
SUBSTITUTE = """
import sqlite3, sys, types
pysqlite3 = types.ModuleType("pysqlite3")
pysqlite3.__dict__.update(
    {name: value for name, value in vars(sqlite3).items() if "IOERR_" not in name and "__" not in name}
)
sys.modules["pysqlite3.dbapi2"] = pysqlite3
"""
REPLACE = 'sys.modules["sqlite3"] = pysqlite3'
LOAD = "import raftdjango.backends.sqlite3.base"


def run(*lines):
    return subprocess.run(
        [sys.executable, "-c", "\n".join([SUBSTITUTE, *lines])],
        env=os.environ | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
    )


@pytest.mark.parametrize(
    "lines",
    [
        [REPLACE, "import raftdjango.formats.sql.integrity"],
        ["import raftdjango.formats.sql.integrity", REPLACE, LOAD],
        ["from django.db.backends.sqlite3 import base", "base.Database = pysqlite3", LOAD],
    ],
    ids=["first", "after an import", "only in Django"],
)
def test_a_substitute_is_rejected(lines):
    error = run(*lines).stderr.splitlines()[-1]
    assert "ImproperlyConfigured" in error
    assert "Remove the lines that install pysqlite3 as sqlite3" in error


def test_the_backend_loads_once_the_line_is_removed():
    assert run(LOAD).returncode == 0
