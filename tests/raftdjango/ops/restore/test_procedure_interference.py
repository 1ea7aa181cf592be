"""The check for deleted uploads does not depend on a file that the applier has consumed."""

from contextlib import ExitStack
from unittest import mock

import pytest

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore import procedure
from tests.raftdjango.ops.databases import stock_database

FILES = """
    CREATE TABLE raft_file (bucket, name, sha256);
    INSERT INTO raft_file VALUES ('default', 'kept', '1'), ('default', 'deleted', '2');
"""


def test_deleted_upload_is_named_after_the_prepared_file_has_changed(tmp_path, monkeypatch):
    files = {alias: stock_database(tmp_path / alias, FILES) for alias in ("files", "default")}
    current = stock_database(
        tmp_path / "current", f"{FILES} DELETE FROM raft_file WHERE rowid = 2;"
    )
    monkeypatch.setattr(procedure, "database_path", lambda alias: current)
    monkeypatch.setattr(procedure, "node_client", mock.Mock())
    with ExitStack() as cleanup:
        check = procedure.InterferenceCheck(files, cleanup, may_repeat_tasks=True)
        files["files"].write_bytes(b"consumed")
        with pytest.raises(OperationAborted, match=r"\(1 in total\):\n  \* deleted\n"):
            check.after_last_change()
