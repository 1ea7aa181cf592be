"""The node names the process that keeps its applier waiting."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from raftdjango.node.database.sqlite_lock_holder import process_with_lock

HOLD = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("PRAGMA journal_mode=WAL")
connection.execute("BEGIN IMMEDIATE")
print("holding", flush=True)
sys.stdin.readline()
"""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc/locks")
def test_the_holder_of_sqlites_write_lock_is_named_while_it_holds(tmp_path: Path) -> None:
    path = tmp_path / "db.sqlite3"
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as shell:
        assert shell.stdout.readline() == "holding\n"
        named = process_with_lock(path)
        shell.communicate("\n")
    assert named.startswith(f"process {shell.pid} (python")
    assert process_with_lock(path) == "an unknown process"
