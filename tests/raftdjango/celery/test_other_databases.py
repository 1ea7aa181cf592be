"""Tasks, locks and events either work or raise a helpful error if their tables are missing."""

from __future__ import annotations

from contextlib import suppress

import pytest
from celery import signature
from django.contrib.auth.models import Group
from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections, transaction

from raftdjango.celery import send
from raftdjango.celery.models import Message
from raftdjango.events import watch
from raftdjango.locks import lock

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")


class OnlyDefault:
    def allow_migrate(self, db: str, app_label: str, **hints: object) -> bool:
        return db == "default"


@pytest.fixture
def bare(settings):
    """Hide the lock and group tables of the database "other" by renaming them."""

    def rename(before: str, after: str) -> None:
        with connections["other"].cursor() as cursor:
            for name in ("raft_named_lock", "auth_group"):
                cursor.execute(f"ALTER TABLE {name}{before} RENAME TO {name}{after}")

    rename("", "_away")
    yield
    settings.DATABASE_ROUTERS = []
    rename("_away", "")


@pytest.mark.parametrize("alias", ["other", "plain"])
def test_a_task_waits_for_the_commit_of_a_database_without_an_outbox(alias: str) -> None:
    with suppress(KeyError), transaction.atomic(alias):
        send(signature("undone"))
        raise KeyError
    with transaction.atomic(alias):
        result = send(signature("done"))
        assert not Message.objects.exists()
    assert list(Message.objects.values_list("task", "task_id")) == [("done", result.id)]


def test_lock_error_names_the_database_whose_tables_are_missing(bare, settings) -> None:
    with pytest.raises(OperationalError, match="migrate raftdjango --database other"):
        lock("a", using="other").__enter__()
    settings.DATABASE_ROUTERS = [OnlyDefault()]
    with pytest.raises(OperationalError, match=r"database 'other'\. Omit the 'using'"):
        lock("a", using="other").__enter__()
    with lock("a"):
        pass


def test_watch_rejects_a_database_from_which_the_router_excludes_the_model(bare, settings) -> None:
    settings.DATABASE_ROUTERS = [OnlyDefault()]
    with pytest.raises(ImproperlyConfigured, match="excludes the model from the database 'other'"):
        watch(Group, using="other")
    assert list(watch(Group, timeout=0)) == []
