"""Scripts that a test can run in an application process. Arguments and results must be JSON."""

from __future__ import annotations

import signal
import threading
import time
from pathlib import Path
from typing import Any
from unittest import mock

from django.contrib.auth.models import User
from django.contrib.sessions.backends.db import SessionStore
from django.core.management import call_command
from django.db import connection, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.exceptions import NotReplicable
from raftdjango.transaction import atomic_retry, transaction_mode
from tests.support.project.models import Account, Item, Note, Tag
from tests.support.waiting import wait_until
from tests.system.cluster.connecting import *  # noqa: F403
from tests.system.cluster.contention import *  # noqa: F403
from tests.system.cluster.first_day import *  # noqa: F403
from tests.system.cluster.going_back import *  # noqa: F403
from tests.system.cluster.job_queue import *  # noqa: F403
from tests.system.cluster.keys import *  # noqa: F403
from tests.system.cluster.reading import *  # noqa: F403
from tests.system.cluster.reusing import *  # noqa: F403
from tests.system.cluster.upgrading import *  # noqa: F403


def migrate() -> None:
    call_command("migrate", run_syncdb=True, verbosity=0)


def command(name: str, *arguments: str) -> None:
    call_command(name, *arguments, verbosity=0)


def make_trigger() -> str:
    """Try to create a trigger. Return the error message, or "" on success."""
    with connection.cursor() as cursor:
        try:
            cursor.execute("CREATE TRIGGER t AFTER INSERT ON auth_group BEGIN SELECT 1; END")
        except NotReplicable as error:
            return str(error)
    return ""


def create_item(name: str, value: int = 0) -> int:
    return Item.objects.create(name=name, value=value).pk


def delete_item(name: str) -> None:
    Item.objects.filter(name=name).delete()


def items(prefix: str = "") -> dict[str, int]:
    return dict(Item.objects.filter(name__startswith=prefix).values_list("name", "value"))


def count_items() -> int:
    return Item.objects.count()


def write_until(stop_file: str, prefix: str) -> dict[str, list[Any]]:
    """Create items until `stop_file` exists. Return the acknowledged names and the failures."""
    acknowledged: list[str] = []
    failed: list[list[str]] = []
    n = 0
    while not Path(stop_file).exists():
        n += 1
        name = f"{prefix}-{n}"
        try:
            Item.objects.create(name=name)
        except Exception as error:
            failed.append([name, type(error).__name__, str(error)])
        else:
            acknowledged.append(name)
    return {"acknowledged": acknowledged, "failed": failed}


def count_up_until(stop_file: str, name: str) -> int:
    """Increment a shared row until `stop_file` exists, and return the number of increments."""
    done = 0
    while not Path(stop_file).exists():
        Item.objects.filter(name=name).update(value=F("value") + 1)
        done += 1
    return done


def transfer_until(stop_file: str, names: list[str], seed: int) -> int:
    """Transfer money between accounts in transactions until `stop_file` exists."""
    import random

    rng = random.Random(seed)

    @atomic_retry(attempts=50)
    def move(source: str, target: str) -> None:
        rows = {a.name: a for a in Account.objects.select_for_update().filter(name__in=names)}
        rows[source].balance -= 1
        rows[target].balance += 1
        rows[source].save()
        rows[target].save()

    done = 0
    while not Path(stop_file).exists():
        move(*rng.sample(names, 2))
        done += 1
    return done


def make_accounts(names: list[str], balance: int) -> None:
    Account.objects.bulk_create(Account(name=name, balance=balance) for name in names)


def balances(prefix: str = "") -> list[int]:
    accounts = Account.objects.filter(name__startswith=prefix).order_by("name")
    return list(accounts.values_list("balance", flat=True))


def tour(prefix: str) -> None:
    """Perform each kind of ORM write once."""
    names = [f"{prefix}-{n}" for n in range(5)]
    Tag.objects.bulk_create([Tag(name=name) for name in names])
    # Query the tags, because `bulk_create()` does not set primary keys on old SQLite versions.
    tags = list(Tag.objects.filter(name__in=names).order_by("name"))
    for tag in tags:
        tag.name += "!"
    Tag.objects.bulk_update(tags, ["name"])
    account = Account.objects.create(name=prefix, balance=10)
    account.tags.add(*tags)
    account.tags.remove(tags[0])
    account.tags.set(tags[2:])
    with transaction.atomic():
        Note.objects.create(account=account, text="outer")
        try:
            with transaction.atomic():
                Note.objects.create(account=account, text="rolled back")
                raise ValueError  # This rolls back only the inner block.
        except ValueError:
            pass
        with transaction.atomic():
            Note.objects.create(account=account, text="inner")
    Account.objects.filter(pk=account.pk).update(balance=F("balance") + 5)
    account.refresh_from_db()
    account.balance *= 2
    account.save()
    deleted = Account.objects.create(name=f"{prefix}-doomed")
    Note.objects.create(account=deleted, text="goes with it")
    deleted.delete()
    upserts = [Tag(name=f"{prefix}-upsert"), Tag(name=f"{prefix}-4!")]
    Tag.objects.bulk_create(
        upserts, update_conflicts=True, unique_fields=["name"], update_fields=["name"]
    )
    Tag.objects.bulk_create([Tag(name=f"{prefix}-upsert")], ignore_conflicts=True)
    Item.objects.get_or_create(name=f"{prefix}-got", defaults={"value": 1})
    Item.objects.update_or_create(name=f"{prefix}-got", defaults={"value": 2})
    with connection.cursor() as cursor:
        cursor.execute("INSERT INTO project_item (name, value) VALUES (%s, 3)", [f"{prefix}-raw"])
        cursor.execute(
            "UPDATE project_item SET value = value + 1 WHERE name = %s", [f"{prefix}-raw"]
        )
    user = User.objects.create_user(prefix, password="secret")
    user.is_staff = True
    user.save()


def toured(prefix: str) -> dict[str, Any]:
    """Return the data that `tour()` wrote, as this node sees it."""
    account = Account.objects.get(name=prefix)
    return {
        "balance": account.balance,
        "tags": sorted(account.tags.values_list("name", flat=True)),
        "notes": list(account.note_set.order_by("pk").values_list("text", flat=True)),
        "doomed": Account.objects.filter(name=f"{prefix}-doomed").count(),
        "all_tags": sorted(
            Tag.objects.filter(name__startswith=prefix).values_list("name", flat=True)
        ),
        "items": dict(Item.objects.filter(name__startswith=prefix).values_list("name", "value")),
        "staff": User.objects.get(username=prefix).is_staff,
    }


def four_tables(name: str) -> list[int]:
    """Create rows in four tables in one transaction, and return their primary keys."""
    with transaction.atomic():
        account = Account.objects.create(name=name)
        tag = Tag.objects.create(name=name)
        note = Note.objects.create(account=account, text=name)
        item = Item.objects.create(name=name)
        account.tags.add(tag)
    return [account.pk, tag.pk, note.pk, item.pk]


def get_or_create(name: str) -> list[Any]:
    item, created = Item.objects.get_or_create(name=name)
    return [item.pk, created]


def new_session(value: int) -> str:
    session = SessionStore()
    session["value"] = value
    session.save()
    assert session.session_key is not None
    return session.session_key


def save_session(key: str, name: str, times: int) -> None:
    for n in range(times):
        session = SessionStore(session_key=key)
        session[name] = n
        session.save()


def session_value(key: str, name: str) -> Any:
    return SessionStore(session_key=key).get(name)


def stop_in_block(name: str) -> None:
    """Write in a transaction, read the row back to take the write lock, and stop until SIGCONT."""
    with transaction.atomic():
        Item.objects.create(name=name)
        Item.objects.get(name=name)
        signal.raise_signal(signal.SIGSTOP)
        Item.objects.filter(name=name).update(value=1)


def swallow_everything(started_file: str, go_file: str) -> list[str]:
    """Run a transaction that conflicts midway, in code that catches all errors."""
    errors = []
    with transaction_mode("IMMEDIATE", timeout=0.1), transaction.atomic():
        for step in ("first", "second", "third"):
            try:
                contended = Item.objects.get(name="contended")
                Item.objects.filter(pk=contended.pk).update(value=contended.value + 1)
                Item.objects.create(name=f"swallowed-{step}")
            except Exception as error:
                errors.append(type(error).__name__)
            Path(started_file).touch()
            wait_until(Path(go_file).exists, "the test to let it go on")
    return errors


@atomic_retry
def bulk(prefix: str, rows: int, size: int) -> None:
    Item.objects.bulk_create(
        Item(name=f"{prefix}-{n}".ljust(size, "."), value=n) for n in range(rows)
    )


@mock.patch.object(large_inserts, "CHUNKS_MIN", 10**9)
@atomic_retry
def large_block(name: str, notes: int, size: int) -> None:
    """Commit one entry of slightly more than `notes * size` bytes."""
    account = Account.objects.create(name=name)
    Note.objects.bulk_create(Note(account=account, text="x" * size) for _ in range(notes))


def write_in_chunks(name: str, notes: int, size: int, pause: str) -> None:
    """Insert notes in chunks. After two chunks, create `pause` and wait for its removal."""
    account = Account.objects.create(name=name)
    stage = large_inserts.stage

    def with_pause(proposer, chunks) -> None:
        stage(proposer, chunks[:2])
        Path(pause).touch()
        wait_until(lambda: not Path(pause).exists(), "the test to let it go on")
        stage(proposer, chunks[2:])

    with mock.patch.object(large_inserts, "stage", with_pause):
        Note.objects.bulk_create(Note(account=account, text="x" * size) for _ in range(notes))


def large_blocks(names: list[str], notes: int, size: int) -> None:
    for name in names:
        large_block(name, notes, size)


def hooks() -> list[str]:
    """Commit one transaction and roll back another. Return the `on_commit()` hooks that ran."""
    ran: list[str] = []
    with transaction.atomic():
        Item.objects.create(name=f"hook-{threading.get_ident()}-{time.monotonic_ns()}")
        transaction.on_commit(lambda: ran.append("committed"))
    try:
        with transaction.atomic():
            transaction.on_commit(lambda: ran.append("rolled back"))
            raise ValueError
    except ValueError:
        pass
    return ran


def set_notes(text: str) -> int:
    return Note.objects.update(text=text)
