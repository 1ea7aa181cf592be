"""How often the storage's operations wait for current data, and what they do without a proof."""

import pytest
from django.core.files.base import ContentFile
from django.http import FileResponse

from raftdjango.backends.node_client import work
from raftdjango.consistency import linearizable, local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.storage import ReplicatedStorage, bucket, tables
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, SCHEMA, UNUSED_TABLE
from tests.support.backend.consistency_support import balance, clock, node
from tests.support.flushing import create_tables, drop_tables

__all__ = ["clock", "node"]
pytestmark = pytest.mark.django_db(transaction=True)

DATA = bytes(range(40))


@pytest.fixture
def storage(node, monkeypatch):
    """A storage whose files and directories each need several queries."""
    monkeypatch.setattr(bucket, "CHUNK_BYTES", 4)
    monkeypatch.setattr(bucket, "TRANSACTION_BYTES", 20)
    monkeypatch.setattr(tables, "LIST_PAGE_ROWS", 1)
    monkeypatch.setattr(tables, "_confirmation_failed_at", {})
    create_tables(*SCHEMA)
    storage = ReplicatedStorage(database="default")
    for name in ("dir/a", "dir/b"):
        storage.save(name, ContentFile(DATA))
    node.asked.clear()
    yield storage
    node.down = False
    drop_tables(FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE)


def test_a_script_waits_once_for_each_operation(storage, node):
    def open_missing_file():
        with pytest.raises(FileNotFoundError):
            storage.open("missing")
        return True

    def read_linearizable():
        with linearizable():
            return storage.open("dir/a").read() == DATA

    operations = [
        lambda: storage.open("dir/a").read() == DATA,
        lambda: FileResponse(storage.open("dir/a"), filename="a").getvalue() == DATA,
        lambda: storage.listdir("dir") == ([], ["a", "b"]),
        lambda: storage.listdir("missing/too") == ([], []),
        lambda: storage.exists("dir"),
        lambda: not storage.exists("missing"),
        lambda: storage.save("new", ContentFile(DATA)) == "new",
        lambda: storage.delete("new") is None,
        open_missing_file,
        read_linearizable,
    ]
    for number, operation in enumerate(operations):
        node.asked.clear()
        assert operation()
        assert len(node.asked) == 1, number


def test_a_request_finds_a_file_that_was_saved_after_its_proof(storage, node):
    with work.recognized():
        balance()
        moment = work.moment()
        node.behind(lambda: storage.save("new", ContentFile(DATA)))
        assert storage.exists("new")
        assert work.moment() == moment


def test_a_local_reader_finds_a_new_file_if_there_is_a_majority(storage, node):
    node.behind(lambda: storage.save("new", ContentFile(DATA)))
    with local():
        assert storage.exists("new")


def test_a_download_finishes_in_an_outage(storage, node):
    file = storage.open("dir/a")
    node.down = True
    assert file.read() == DATA
    with pytest.raises(ClusterUnavailable):
        storage.open("dir/a")


def test_a_local_reader_waits_once_for_all_missing_files_in_an_outage(storage, node):
    node.down = True
    with local():
        assert storage.open("dir/a").read() == DATA
        assert not any(storage.exists(f"missing{number}") for number in range(30))
        assert len(node.asked) == 1
        with pytest.raises(ClusterUnavailable):
            storage.delete("missing")
