"""Queries on `connection.connection`, as pandas runs them, are as safe as Django's queries."""

from __future__ import annotations

import pytest
from django.db import connection, transaction

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.blind_support import committed
from tests.support.backend.block_support import change_elsewhere, create, give_way
from tests.support.backend.models import Tag

pytestmark = [committed, pytest.mark.usefixtures("accounts")]


@pytest.fixture(params=["connection", "cursor"])
def query(request):
    def fetch(sql):
        driver = connection.connection
        source = driver if request.param == "connection" else driver.cursor()
        return source.execute(sql).fetchall()

    return fetch


def test_query_waits_for_current_data(query, monkeypatch):
    waits = []
    monkeypatch.setattr(connection.replication.transaction.waiter, "wait", lambda: waits.append(1))
    query("SELECT 1")
    assert not waits
    query("SELECT name FROM backend_account")
    assert len(waits) == 1


def test_query_sees_its_transactions_writes_after_a_yield(query):
    with transaction.atomic():
        create("eve")
        give_way()
        assert ("eve",) in query("SELECT name FROM backend_account")
        give_way()
    assert ("eve",) in query("SELECT name FROM backend_account")


def test_write_that_follows_an_outdated_query_conflicts(query):
    with pytest.raises(TransactionConflict), transaction.atomic():
        query("SELECT balance FROM backend_account")
        change_elsewhere(balance=0)
        Tag.objects.create(slug="paid")
    assert not Tag.objects.exists()
