import pytest
from django.core.files.storage import storages

from raftdjango.storage import bucket
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, SCHEMA, UNUSED_TABLE
from tests.support.flushing import create_tables, drop_tables


@pytest.fixture
def storage(settings, monkeypatch):
    """The default storage, in the database "other".

    It writes three 4-byte chunks per transaction.
    """
    monkeypatch.setattr(bucket, "CHUNK_BYTES", 4)
    monkeypatch.setattr(bucket, "TRANSACTION_BYTES", 12)
    config = {"BACKEND": "raftdjango.storage.ReplicatedStorage", "OPTIONS": {"database": "other"}}
    settings.STORAGES = {**settings.STORAGES, "default": config}
    return storages["default"]


@pytest.fixture(scope="module")
def file_tables(django_db_setup):
    """Create the storage's tables once, since the rollback after each test would remove them."""
    create_tables(*SCHEMA, using="other")
    yield
    drop_tables(FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE, using="other")
