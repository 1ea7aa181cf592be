import pytest
from django.core.files.storage import storages

from raftdjango.storage import bucket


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
