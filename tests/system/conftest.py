"""Fixtures for all system tests."""

from collections.abc import Iterator
from unittest import mock

import pytest

from tests.support import waiting


@pytest.fixture(scope="module", autouse=True)
def slower_polling() -> Iterator[None]:
    """Poll less often during long waits, because each poll makes several processes do work."""
    with mock.patch.object(waiting, "PAUSE_S_MAX", 0.1):
        yield
