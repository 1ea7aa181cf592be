"""A fixture that enables connection reuse for every test of a module that imports it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.db import connection

from raftdjango.backends.sqlite3 import base
from raftdjango.backends.sqlite3.reuse import idle_connections
from tests.support.backend.models import Account


@pytest.fixture(autouse=True)
def _as_with_nodes(transactional_db: None, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    Account.objects.bulk_create(Account(name=name) for name in ("ada", "bob"))
    monkeypatch.setattr(base, "may_keep_file_open", lambda alias: True)
    monkeypatch.setattr(idle_connections, "serves_requests", True)
    connection.close()
    yield
    connection.close()
    idle_connections.close()
