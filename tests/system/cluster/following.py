"""Scripts that application processes run for `test_replicas.py`."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Any

from django.db import connection, transaction

from raftdjango.consistency import at_least, bounded, last_write, linearizable
from raftdjango.events import Watch, wakeups, watch
from raftdjango.locks import is_leader, lock
from raftdjango.transaction import atomic_retry
from tests.support.node.wakeups import next_changes
from tests.support.project.models import Item, Tag
from tests.support.waiting import TIMEOUT_S
from tests.system.cluster.scripts import *  # noqa: F403
from tests.system.cluster.scripts import items


def make_table(name: str) -> list[str]:
    """Create a table, and return the tables that this machine then has."""
    with connection.schema_editor() as editor:
        editor.execute(f'CREATE TABLE "{name}" (id integer PRIMARY KEY)')
    return connection.introspection.table_names()


def write_with_index(name: str) -> int:
    Item.objects.create(name=name)
    return last_write("default")


def fresh_items(prefix: str, level: str, index: int = 0) -> dict[str, int]:
    scopes = {"linearizable": linearizable(), "bounded": bounded(0.001)}
    with scopes.get(level) or at_least(index, "default"):
        return items(prefix)


def in_ledger(name: str) -> list[str]:
    """Create a tag in the second database, and return the tag names that this machine sees."""
    with transaction.atomic(using="ledger"):
        Tag.objects.using("ledger").create(name=name)
    return list(Tag.objects.using("ledger").order_by("pk").values_list("name", flat=True))


def count_under_named_lock(name: str, times: int) -> None:
    for _ in range(times):
        with lock(name), linearizable():
            Item.objects.filter(name=name).update(value=Item.objects.get(name=name).value + 1)


@atomic_retry(attempts=50)
def increment(name: str) -> None:
    item = Item.objects.select_for_update().get(name=name)
    item.value += 1
    item.save()


def next_change(watching_file: str) -> list[Any]:
    changes = watch(Tag, timeout=TIMEOUT_S)
    Path(watching_file).touch()
    change = next(iter(changes))
    return [change.action, Tag.objects.get(pk=change.pk).name]


def pushed_tables() -> list[str]:
    """Create a tag, and return the tables that this machine's raftnode then reports as changed."""
    tables = Tag._meta.db_table, Item._meta.db_table
    with closing(wakeups._connect("default")) as waiting:
        next_changes(waiting, *tables)
        Tag.objects.create(name="pushed")
        return sorted(next_changes(waiting, *tables))


_watches: list[Watch] = []


def begin_watching() -> None:
    _watches.append(watch(Item, timeout=0))


def watched() -> list[str]:
    return [change.action for change in _watches[-1]]


def create_tag(name: str) -> None:
    Tag.objects.create(name=name)


def does_lead() -> bool:
    return is_leader()
