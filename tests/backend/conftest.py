"""Fixtures of the backend's tests."""

from __future__ import annotations

import pytest
from django.db import connection

from tests.backend.blind_support import lagging, leased, proposed
from tests.backend.raw_support import lend
from tests.backend.serial_support import accounts

__all__ = ["accounts", "lagging", "leased", "lend", "proposed"]


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Each test gets a new connection: which way a write takes depends on what an old one has met."""
    if not connection.in_atomic_block:
        connection.close()
