"""Tests that a new connection creates its capture triggers before it takes the write lock."""

import sqlite3
from unittest import mock

import pytest
from django.db import connection, transaction
from django.db.models import F

from raftdjango.backends.node_client.callers import current_caller
from tests.support.backend.block_support import balance, create, has_lock
from tests.support.backend.helpers import raw
from tests.support.backend.models import Account

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def caller_that_has_written(request):
    token = current_caller.set(request.node.name)
    reconnect()
    create("ada")
    deposit()
    reconnect()
    yield
    current_caller.reset(token)
    connection.close()


def reconnect():
    connection.close()
    connection.ensure_connection()


@transaction.atomic
def deposit():
    Account.objects.update(balance=F("balance") + 1)


def test_nothing_is_created_while_the_lock_is_held():
    statements = []
    connection.connection.set_trace_callback(lambda sql: statements.append((sql, has_lock())))
    deposit()
    assert {is_held for sql, is_held in statements if sql.startswith("CREATE")} == {False}
    assert balance() == 2


def test_another_caller_creates_no_triggers():
    current_caller.set("a view that only reads")
    with transaction.atomic():
        assert not connection.replication.capture.captured_tables


@pytest.mark.parametrize("error", [sqlite3.OperationalError, KeyboardInterrupt])
def test_an_interrupted_preparation_does_not_capture_a_change_twice(error):
    driver = connection.replication.capture.connection
    execute = driver.unguarded

    def fail_at_third_trigger(*statements, **options):
        if "AFTER DELETE" in statements[0]:
            raise error
        execute(*statements, **options)

    with (
        mock.patch.object(driver, "unguarded", fail_at_third_trigger),
        pytest.raises(KeyboardInterrupt),
        transaction.atomic(),
    ):
        raise KeyboardInterrupt
    deposit()
    assert balance() == 2


def test_a_table_that_has_been_dropped_is_ignored():
    raw("CREATE TABLE short_lived (id INTEGER PRIMARY KEY)")
    with transaction.atomic():
        raw("INSERT INTO short_lived VALUES (1)")
    raw("DROP TABLE short_lived")
    reconnect()
    deposit()
    assert balance() == 2
