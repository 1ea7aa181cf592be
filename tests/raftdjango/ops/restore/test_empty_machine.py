"""`restore --all` replaces a stopped machine's files only if the machine has no data."""

from raftdjango.ops.restore import empty_machine
from tests.raftdjango.ops.databases import stock_database


def test_machine_with_an_ordinary_database_is_not_empty(tmp_path, settings, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft"}
    monkeypatch.setattr(empty_machine, "database_path", lambda alias: tmp_path / alias)
    assert empty_machine.is_empty_machine()
    stock_database(tmp_path / "default")
    assert not empty_machine.is_empty_machine()
