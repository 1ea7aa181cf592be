"""Tests of PRAGMA statements in a signal receiver, in `init_command` and in a migration."""

from __future__ import annotations

import logging
from collections.abc import Iterator

import pytest
from django.db import connection, transaction
from django.db.backends.signals import connection_created

from raftdjango.backends.sqlite3.capture import pragmas
from raftdjango.exceptions import NotReplicable
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account

committed = pytest.mark.django_db(transaction=True)

CUSTOMARY = (
    "journal_mode = WAL",
    "synchronous = NORMAL",
    "temp_store = MEMORY",
    "mmap_size = 134217728",
    "journal_size_limit = 27103364",
    "cache_size = 2000",
    "wal_autocheckpoint = 1000",
    "legacy_alter_table = OFF",
    "encoding = 'UTF-8'",
)
OF_THE_FILE = (
    "journal_mode = DELETE",
    "synchronous = OFF",
    "temp_store = FILE",
    "locking_mode = EXCLUSIVE",
    "auto_vacuum = INCREMENTAL",
    "page_size = 8192",
    "incremental_vacuum(10)",
    "optimize",
    "wal_checkpoint(TRUNCATE)",
)


@pytest.fixture(autouse=True)
def _reset_warnings() -> Iterator[None]:
    pragmas._warn_once.cache_clear()
    yield
    connection.close()


def assert_still_replicated() -> None:
    """Assert that the file's settings are unchanged and that writes are captured."""
    assert raw("PRAGMA journal_mode") == [("wal",)]
    assert raw("PRAGMA locking_mode") == [("normal",)]
    assert raw("PRAGMA temp_store") == [(2,)]
    with transaction.atomic():
        Account.objects.create(name="ada", balance=1)
        Account.objects.filter(name="ada").update(balance=2)
    assert elsewhere(lambda: Account.objects.get(name="ada").balance) == 2


@committed
@pytest.mark.parametrize("by", ["cursor", "driver", "script"])
def test_connection_created_receiver_can_set_common_pragmas(
    by: str, caplog: pytest.LogCaptureFixture
) -> None:
    def receiver(connection, **_: object) -> None:
        if by == "script":
            connection.connection.executescript(
                ";".join(f"PRAGMA {pragma}" for pragma in CUSTOMARY)
            )
            return
        with connection.cursor() as cursor:
            for pragma in CUSTOMARY:
                (cursor if by == "cursor" else connection.connection).execute(f"PRAGMA {pragma}")

    connection.close()
    connection_created.connect(receiver)
    try:
        assert_still_replicated()
        assert raw("PRAGMA cache_size") == [(2000,)]
        assert raw("PRAGMA synchronous") == [(1,)]
    finally:
        connection_created.disconnect(receiver)
    assert not caplog.records


@committed
def test_pragmas_controlled_by_the_node_are_ignored_with_a_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with caplog.at_level(logging.WARNING, "raftdjango"):
        for _ in range(2):
            for pragma in OF_THE_FILE:
                assert not raw(f"PRAGMA {pragma}")
                with transaction.atomic():
                    raw(f"PRAGMA {pragma}")
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == len(OF_THE_FILE), "once each"
    assert any("optimize" in message and "ANALYZE" in message for message in messages)
    assert_still_replicated()


@committed
def test_init_command_is_guarded(caplog: pytest.LogCaptureFixture) -> None:
    connection.close()
    options = connection.settings_dict["OPTIONS"]
    before = options.get("init_command", "")
    options["init_command"] = f"{before}; PRAGMA journal_mode=DELETE; PRAGMA cache_size=777;"
    try:
        assert_still_replicated()
        assert raw("PRAGMA cache_size") == [(777,)]
        assert [account.name for account in Account.objects.iterator()] == ["ada"]
        connection.close()
        options["init_command"] = "PRAGMA user_version = 3"
        with pytest.raises(NotReplicable, match="PRAGMA user_version"):
            Account.objects.exists()
    finally:
        options["init_command"] = before
        connection.close()
    assert "journal_mode has no effect" in caplog.text
