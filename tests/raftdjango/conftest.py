"""Fixtures for all tests of `raftdjango`."""

from __future__ import annotations

import pytest
from django.db import connection

from tests.support.backend.blind_support import proposed, sent
from tests.support.backend.serial_support import accounts

__all__ = ["accounts", "proposed", "sent"]


@pytest.fixture
def without_keep_lock(settings) -> None:
    """Let a transaction that has only read yield the write lock, as it does in a GET request."""
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"KEEP_LOCK": False}


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Give each test a new connection, because a connection's history affects how it writes."""
    if not connection.in_atomic_block:
        connection.close()
