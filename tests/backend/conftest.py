"""Fixtures of the backend's tests."""

from __future__ import annotations

import pytest
from django.db import connection

from tests.backend.blind_support import proposed, sent
from tests.backend.serial_support import accounts

__all__ = ["accounts", "proposed", "sent"]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Each test gets a new connection: which way a write takes depends on what an old one has met."""
    if not connection.in_atomic_block:
        connection.close()
