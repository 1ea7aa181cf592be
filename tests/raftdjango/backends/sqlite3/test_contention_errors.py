"""A task is repeated after an outage, so a lock that is merely busy must not count as one."""

from unittest import mock

import pytest
from django.db import connection, transaction

from raftdjango.backends.sqlite3 import write_lock
from raftdjango.exceptions import ClusterUnavailable, is_caused_by_outage
from raftdjango.formats.wire.application_pb2 import LockState
from tests.support.backend.block_support import create, kept_open

pytestmark = pytest.mark.django_db(transaction=True)


def test_timeout_behind_another_transaction_is_not_an_outage(monkeypatch):
    monkeypatch.setattr(write_lock, "ACQUIRE_TIMEOUT_S", 0)
    monkeypatch.setattr(write_lock, "WRITER_EXTRA_S", 600)
    connection.ensure_connection()
    monkeypatch.setattr(connection.replication.transaction.lock, "timeout_s", 0.1)
    with (
        kept_open(lambda: create("ada")),
        pytest.raises(ClusterUnavailable) as caught,
        transaction.atomic(),
    ):
        create("bob")
    assert not is_caused_by_outage(caught.value)


def test_missing_leader_is_an_outage():
    connection.ensure_connection()
    with (
        mock.patch.object(
            connection.replication.client, "lock", return_value=LockState(reason="No leader.")
        ),
        pytest.raises(ClusterUnavailable) as caught,
    ):
        connection.replication.transaction.acquire_write_lock()
    assert is_caused_by_outage(caught.value)
