"""Tracers and query logs show the project's queries, but not raftdjango's polling."""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import closing

import pytest
from celery import exceptions
from django.db import OperationalError, connection
from django.db.backends.utils import CursorWrapper

from raftdjango import locks
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.celery import Scheduler
from raftdjango.celery.broker.holder import Holder
from raftdjango.celery.models import Message
from raftdjango.channels import ChannelLayer
from raftdjango.events import watch
from raftdjango.integration.migration_lease import current_holder
from tests.raftdjango.celery.broker.echo_app import app
from tests.raftdjango.celery.broker.messages import echo
from tests.support.waiting import TIMEOUT_S, wait_until

__all__ = ["app"]

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def traced(monkeypatch, settings, caplog):
    """Collect the SQL of all threads from Django's log, and from a patch like Sentry's."""
    statements = []
    execute = CursorWrapper.execute

    def record(cursor, sql, params=None):
        statements.append(sql)
        return execute(cursor, sql, params)

    settings.DEBUG = True
    logger = logging.getLogger("django.db.backends")
    caplog.set_level(logging.DEBUG, logger.name)
    monkeypatch.setattr(logger, "filters", [lambda entry: statements.append(entry.sql)])
    monkeypatch.setattr(CursorWrapper, "execute", record)
    return statements


def test_tracing_resumes_after_an_error(traced):
    with pytest.raises(OperationalError), untraced(), connection.cursor() as cursor:
        cursor.executemany("DELETE FROM missing WHERE id = %s", [[1]])
    assert not traced
    Message.objects.count()
    assert len(traced) == 2


def test_the_scheduler_is_not_traced(app, traced):
    with closing(Scheduler(app=app)) as active, closing(Scheduler(app=app)) as standby:
        for scheduler in (active, standby, active):
            scheduler.tick()
        assert not traced


def test_sending_is_traced_but_consuming_is_not(app, traced):
    echo(app, "a").delay()
    assert traced
    traced.clear()
    holder = Holder("default", lambda: None)
    holder.queues = ["celery"]
    holder.start()
    wait_until(holder.messages, "the prefetched task")
    holder.close()
    assert holder.join(TIMEOUT_S)
    assert not traced


def test_only_the_callback_of_a_wait_for_a_result_is_traced(app, traced):
    app.conf.result_backend = "raftdjango.celery.results.ResultBackend"
    with pytest.raises(exceptions.TimeoutError):
        app.AsyncResult("a").get(timeout=0.001, interval=0.001, on_interval=Message.objects.count)
    assert traced
    assert all(Message._meta.db_table in sql for sql in traced)


def test_waiting_for_a_lock_and_renewing_it_are_not_traced(traced, monkeypatch):
    join = locks.HeldLock.join
    renew = locks.HeldLock.renew
    renewed = threading.Event()

    def join_and_clear(held):
        join(held)
        traced.clear()

    def renew_and_report(held):
        renew(held)
        renewed.set()

    monkeypatch.setattr(locks.HeldLock, "join", join_and_clear)
    monkeypatch.setattr(locks.HeldLock, "renew", renew_and_report)
    with locks.lock("report", lease=0.03):
        assert renewed.wait(TIMEOUT_S)
        assert not traced


def test_waiting_for_changes_or_for_a_migration_is_not_traced(traced):
    assert not list(watch(Message, timeout=0.01))
    current_holder(connection.replication)
    assert not traced


def test_the_channel_layer_is_not_traced(traced):
    async def exchange():
        layer = ChannelLayer()
        await layer.send("jobs", {"type": "job"})
        await layer.receive("jobs")
        await layer.close()

    asyncio.run(exchange())
    assert not traced
