"""The initial rows for serializability tests."""

from __future__ import annotations

import pytest

from tests.support.backend.models import Account


@pytest.fixture
def accounts() -> tuple[Account, Account]:
    """Two accounts, with balances of 1 and 2."""
    ada = Account.objects.create(name="ada", balance=1)
    return ada, Account.objects.create(name="bob", balance=2)
