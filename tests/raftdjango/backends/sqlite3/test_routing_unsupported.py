"""The advice for a rejected statement works."""

import re
import sqlite3
from contextlib import closing

import pytest

from raftdjango.exceptions import NotReplicable
from tests.raftdjango.ops.commands import raftctl
from tests.support.backend.blind_support import committed
from tests.support.backend.block_support import create
from tests.support.backend.helpers import raw


@committed
@pytest.mark.parametrize("sql", ["VACUUM INTO %s", "vacuum main /* nightly */ into %s"])
def test_vacuum_into_advises_a_backup(tmp_path, settings, sql):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft"}
    create("ada")
    path = tmp_path / "copy.sqlite3"
    with pytest.raises(NotReplicable, match="VACUUM INTO is not supported") as caught:
        raw(sql, [str(path)])
    assert not path.exists()

    arguments = re.search(r"'manage.py raftctl (.*)'", str(caught.value))[1].split()
    raftctl(*[path if argument == "FILE" else argument for argument in arguments])
    with closing(sqlite3.connect(path)) as copy:
        assert copy.execute("SELECT name FROM backend_account").fetchall() == [("ada",)]
