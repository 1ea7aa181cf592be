"""Apps that assume a Redis broker can read the length of a queue."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from django.db import OperationalError, connection, transaction
from django.utils import timezone

from raftdjango.celery.models import QueuedTask
from tests.raftdjango.celery.broker.messages import echo

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def redis(app):
    with app.broker_connection() as broker:
        yield broker.channel().client


def test_llen_counts_the_backlog_of_one_queue(app, redis):
    echo(app, "ready").delay()
    echo(app, "elsewhere", queue="mail").delay()
    for name in ("due", "later"):
        echo(app, name, countdown=3600).delay()
    QueuedTask.objects.filter(task_id="due").update(due_at=timezone.now())
    assert [redis.llen(name) for name in ("celery", b"mail", "unknown")] == [2, 1, 0]
    assert redis.ping()


def test_queues_are_empty_before_their_table_exists(redis):
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute(f"DROP TABLE {QueuedTask._meta.db_table}")
        assert redis.llen("celery") == 0
        transaction.set_rollback(True)


def test_an_unreadable_database_is_reported_as_a_connection_error(redis):
    with (
        patch.object(connection, "ensure_connection", side_effect=OperationalError("corrupt")),
        pytest.raises(OSError, match="'default' cannot be read: corrupt"),
    ):
        redis.llen("celery")


def test_an_unsupported_command_is_named(redis):
    with pytest.raises(AttributeError, match="does not support the Redis command 'lrange'"):
        redis.lrange("celery", 0, -1)
