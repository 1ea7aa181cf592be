"""An `on_change` task, and worker scripts that change rows and watch them."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from celery import shared_task
from celery.signals import after_task_publish
from django.db import OperationalError, connection, transaction
from django.db.models import F

from raftdjango.celery import on_change
from raftdjango.consistency import linearizable
from raftdjango.events import watch
from raftdjango.exceptions import CommitUncertain
from tests.support.project.models import Account, Item, Note
from tests.support.shop.notes import note

ACCOUNT = Account._meta.label
NOTE = Note._meta.label
CHUNK_BYTES = 4 * 1024 * 1024


@on_change(Account, Note)
@shared_task(bind=True, ignore_result=True)
def row_changed(self: Any, **change: Any) -> None:
    note("change", id=self.request.id, **change)


@after_task_publish.connect
def note_sending(sender: str, headers: dict[str, Any], body: Any, **kwargs: Any) -> None:
    if sender == row_changed.name:
        note("change sent", id=headers["id"], index=body[1]["index"])


def commit(write: Callable[[], object]) -> None:
    """Commit a write exactly once, retrying after failures."""
    while True:
        try:
            write()
        except CommitUncertain as error:
            while (is_applied := error.resolve()) is None:
                pass
            if is_applied:
                return
        except OperationalError:
            pass
        else:
            return


def execute(sql: str, *parameters: Any) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql, parameters)


def one_round(name: str) -> Iterator[tuple[str, str, int]]:
    """Make every kind of row change, and yield the model, action and key of each change."""

    def keys(rows: Any) -> list[int]:
        found: list[int] = []
        commit(linearizable()(lambda: found.extend(rows.values_list("pk", flat=True))))
        return found

    accounts = Account.objects.filter(name=name)
    commit(lambda: Account.objects.create(name=name))
    (account,) = keys(accounts)
    yield ACCOUNT, "insert", account
    commit(lambda: Note.objects.bulk_create(Note(account_id=account) for _ in range(3)))
    notes = keys(Note.objects.filter(account=account))
    yield from ((NOTE, "insert", key) for key in notes)
    commit(lambda: accounts.update(balance=F("balance") + 1))
    yield ACCOUNT, "update", account
    commit(lambda: execute(f"UPDATE {Note._meta.db_table} SET text = 'a' WHERE id = %s", notes[0]))
    yield NOTE, "update", notes[0]
    commit(transaction.atomic()(accounts.delete))
    yield ACCOUNT, "delete", account
    yield from ((NOTE, "delete", key) for key in notes)


def change_until(stop_file: str, prefix: str) -> list[tuple[str, str, int]]:
    """Change rows until a file appears, and return all changes."""
    changes: list[tuple[str, str, int]] = []
    while not Path(stop_file).exists():
        changes += one_round(f"{prefix}-{len(changes)}")
        time.sleep(0.2)  # Each change sends a task, so limit the rate.
    return changes


def begin_watching() -> int:
    return watch(Note).index


def watch_until(last_file: str, after: int) -> list[tuple[str, int, int]]:
    """Collect changes to notes until the index in `last_file` is reached, and return them."""
    notes = watch(Note, after=after, timeout=0.1)
    found = []
    last = Path(last_file)
    while not (last.exists() and notes.index >= int(last.read_text() or 2**62)):
        found += [(change.action, change.pk, change.index) for change in notes]
    return found


def ballast(size: int) -> None:
    """Write `size` bytes to the log, using a table that has no subscription."""
    item, _ = Item.objects.get_or_create(name="")
    for letter in itertools.islice(itertools.cycle("ab"), size // CHUNK_BYTES):
        Item.objects.filter(pk=item.pk).update(name=letter * CHUNK_BYTES)
    item.delete()
