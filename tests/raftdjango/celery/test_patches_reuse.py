"""Tasks reuse SQLite connections under the same conditions as requests."""

from __future__ import annotations

import pytest
from celery import Celery
from celery.fixups.django import DjangoWorkerFixup
from django.db import connection

from tests.raftdjango.backends.sqlite3.connection_reuse import _as_with_nodes
from tests.support.backend.models import Account

__all__ = ["_as_with_nodes"]

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.mark.parametrize("keeps_cursor", [False, True])
def test_next_task_reuses_the_connection_unless_a_cursor_was_kept(keeps_cursor: bool) -> None:
    fixup = DjangoWorkerFixup(Celery(set_as_current=False, fixups=[]))
    assert Account.objects.count() == 2
    first = connection.replication.capture.connection
    cursor = connection.cursor() if keeps_cursor else None
    fixup.close_database()
    assert connection.connection is None

    assert Account.objects.count() == 2
    assert (connection.replication.capture.connection is first) == (cursor is None)
