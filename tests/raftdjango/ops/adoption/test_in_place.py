"""Adoption in place changes only an ordinary database, and keeps a usable copy of that file."""

import pytest

from raftdjango.ops.adoption import in_place
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files.progress import no_progress
from tests.raftdjango.ops.databases import cluster_database, stock_database


@pytest.fixture
def database(tmp_path, settings, monkeypatch):
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft"}
    monkeypatch.setattr(in_place, "database_path", lambda alias: tmp_path / "db")
    return tmp_path / "db"


def assert_rejected(database, message):
    before = database.read_bytes()
    with pytest.raises(OperationAborted, match=message):
        in_place.adopt_in_place("default", no_progress)
    assert database.read_bytes() == before


def test_database_of_a_cluster_is_not_adopted_again(database):
    assert_rejected(cluster_database(database), "already been adopted")


def test_one_of_several_machines_does_not_form_its_own_cluster(database, settings):
    nodes = {name: f"https://{name}.invalid:7001" for name in ("n1", "n2", "n3")}
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "NODE_ID": "n1", "NODES": nodes}
    assert_rejected(stock_database(database), "raftdjango adopt --local")


@pytest.mark.parametrize("name", ["db.before-wal", "db.before-journal", "db.before"])
def test_copy_of_the_original_avoids_a_leftover_journal_or_a_link(database, name):
    """SQLite would apply a journal to the copy, and a link would change with the database."""
    database.with_name(name).symlink_to(stock_database(database))
    with database.open("rb") as file:
        copy = in_place._back_up_original(file, database)
    assert copy.name == "db.before-2"
    assert copy.read_bytes() == database.read_bytes()
