"""Scripts that create rows in many ways, and report their primary keys and log indexes."""

from __future__ import annotations

import random
import time
from contextlib import suppress
from typing import Any

from django.contrib.auth.models import Permission
from django.contrib.contenttypes.models import ContentType
from django.db import IntegrityError, connection, transaction

from raftdjango.consistency import last_write
from raftdjango.exceptions import TransactionConflict
from raftdjango.transaction import atomic_retry
from tests.support.project.models import Item
from tests.support.waiting import TIMEOUT_S

SEQUENCE = "project_item"
INSERT = "INSERT INTO project_item (name, value) VALUES (%s, 0)"
QUERY = (
    "INSERT INTO project_item (name, value) WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1"
    " FROM n WHERE i < %s) SELECT %s || ':' || i, 0 FROM n"
)
UPSERT = (
    "INSERT INTO project_item (name, value) VALUES (%s, 0), (%s, 0), (%s, 0)"
    " ON CONFLICT (name) DO UPDATE SET value = value + 1"
)
WITH_KEYS = "INSERT INTO project_item (id, name, value) VALUES (%s, %s, 0)"
retrying = atomic_retry(attempts=50)


def given(prefix: str, count: int) -> list[int]:
    """Create rows one at a time, and return their keys."""
    return [Item.objects.create(name=f"{prefix}-{n}").pk for n in range(count)]


def given_in_blocks(prefix: str, count: int) -> list[int]:
    """Create each row in its own transaction, and return the keys."""
    keys = []
    for n in range(count):
        with transaction.atomic():
            keys.append(Item.objects.create(name=f"{prefix}-{n}").pk)
    return keys


def behind(key: int) -> list[tuple[int, str]]:
    """Return the key and name of each row whose key is greater than `key`, in key order."""
    return list(Item.objects.filter(pk__gt=key).order_by("pk").values_list("pk", "name"))


def follow(key: int, count: int) -> int:
    """Poll for higher keys until `count` rows have been seen or no more rows arrive.

    Return the number of rows seen.
    """
    seen = 0
    quiet_since = time.monotonic()
    while seen < count and time.monotonic() < quiet_since + TIMEOUT_S / 2:
        if rows := behind(key):
            seen = seen + len(rows)
            key = rows[-1][0]
            quiet_since = time.monotonic()
    return seen


def raw(name: str, count: int) -> list[int]:
    """Insert rows with `INSERT ... SELECT`, and return the keys that SQLite generated."""
    with connection.cursor() as cursor:
        cursor.execute(QUERY, [count, name])
    return list(Item.objects.filter(name__startswith=f"{name}:").values_list("pk", flat=True))


def delete_items() -> None:
    Item.objects.all().delete()


def execute(sql: str) -> None:
    with connection.cursor() as cursor:
        cursor.execute(sql)


def execute_with(sql: str, *params: Any) -> int:
    with connection.cursor() as cursor:
        cursor.execute(sql, params)
        return int(cursor.lastrowid)


def create_with_key(key: int, name: str) -> int:
    return Item.objects.create(pk=key, name=name).pk


def highest_key() -> int:
    return Item.objects.order_by("-pk").values_list("pk", flat=True).first() or 0


class Life:
    """A random sequence of operations by one process on the primary keys of one table."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.prefix = str(seed)
        self.names = 0
        self.given: list[tuple[int, int]] = []
        """The (log index, key) pair of each generated key. Explicit keys are omitted."""
        self.resets: list[int] = []

    def live(self, steps: int) -> None:
        operations = [self.one, self.one, self.in_a_block, self.many, self.mixed, self.chosen]
        operations += [self.raw, self.raw_in_a_block, self.raw_query, self.forget, self.reset]
        operations += [self.beside_chosen, self.upsert, self.undone, self.forget_all, self.rebuild]
        weights = [6, 6, 4, 3, 3, 2, 2, 2, 2, 3, 0.7, 2, 2, 2, 1, 0.3]
        for operation in self.random.choices(operations, weights, k=steps):
            operation()

    def name(self) -> str:
        self.names += 1
        return f"{self.prefix}-{self.names}"

    def note(self, *keys: int) -> None:
        index = last_write()
        self.given.extend((index, key) for key in keys)

    def one(self) -> None:
        self.note(Item.objects.create(name=self.name()).pk)

    def in_a_block(self) -> None:
        @retrying
        def create() -> list[int]:
            if self.random.random() < 0.5:
                Item.objects.filter(name__startswith=f"{self.prefix}-").update(value=1)
            return [Item.objects.create(name=self.name()).pk for _ in range(3)]

        self.note(*create())

    def many(self) -> None:
        count = self.random.randrange(1, 40)
        self.note(*self.bulk_create(count))

    def mixed(self) -> None:
        """Insert an explicit key near the highest key, together with generated keys."""
        chosen = highest_key() + self.random.randrange(-20, 20)
        with suppress(IntegrityError):  # The key is taken.
            self.note(*self.bulk_create(3, max(chosen, 1)))

    def bulk_create(self, count: int, *chosen: int) -> list[int]:
        """Insert `count` rows plus rows with the `chosen` keys. Return only the generated keys."""

        @retrying
        def create() -> list[int]:
            items = [Item(name=self.name()) for _ in range(count)]
            Item.objects.bulk_create([*items, *(Item(pk=key, name=self.name()) for key in chosen)])
            return [item.pk for item in items]

        return create()  # type: ignore[no-any-return]

    def chosen(self) -> None:
        with suppress(IntegrityError):
            Item.objects.create(pk=highest_key() + self.random.randrange(1, 50), name=self.name())

    def raw(self) -> None:
        self.note(execute_with(INSERT, self.name()))

    def raw_in_a_block(self) -> None:
        @retrying
        def insert() -> list[int]:
            return [execute_with(INSERT, self.name()) for _ in range(2)]

        self.note(*insert())

    def raw_query(self) -> None:
        self.note(*raw(self.name(), self.random.randrange(1, 60)))

    def beside_chosen(self) -> None:
        """Insert rows whose generated keys follow an explicit key in the same statement."""
        names = [self.name() for _ in range(4)]
        chosen = max(highest_key() + self.random.randrange(-5, 50), 1)
        keys = [chosen, None, None, chosen + self.random.randrange(1, 90)]
        rows = [[key, name] for key, name in zip(keys, names, strict=True)]
        with suppress(IntegrityError), connection.cursor() as cursor:
            if self.random.random() < 0.5:
                cursor.executemany(WITH_KEYS, rows)
            else:
                cursor.execute(WITH_KEYS + ", (%s, %s, 0)" * 3, [v for row in rows for v in row])
            index = last_write()
            mine = Item.objects.filter(name__in=names[1:3]).values_list("pk", flat=True)
            self.given.extend((index, key) for key in mine)

    def upsert(self) -> None:
        """Upsert three rows. A row that already exists also consumes a key."""
        old = Item.objects.order_by("?").values_list("name", flat=True).first()
        names = [self.name(), old or self.name(), self.name()]

        @retrying
        def insert() -> list[int]:
            with connection.cursor() as cursor:
                cursor.execute(UPSERT, names)
            new = Item.objects.filter(name__in=[names[0], names[2]])
            return list(new.values_list("pk", flat=True))

        self.note(*insert())

    def undone(self) -> None:
        """Insert rows before, inside and after a savepoint that is rolled back."""

        @retrying
        def insert() -> list[int]:
            keys = [Item.objects.create(name=self.name()).pk]
            with suppress(ZeroDivisionError), transaction.atomic():
                execute_with(INSERT, self.name())
                Item.objects.create(name=self.name())
                raise ZeroDivisionError
            keys.append(execute_with(INSERT, self.name()))
            return [*keys, Item.objects.create(name=self.name()).pk]

        self.note(*insert())

    def forget_all(self) -> None:
        retrying(delete_items)()

    def rebuild(self) -> None:
        """Rebuild the table as a migration does. This resets the counter to the highest key."""
        for _ in range(50):
            with suppress(TransactionConflict), connection.schema_editor() as editor:
                editor._remake_table(Item)
                return

    def forget(self) -> None:
        """Delete this process's rows. Their keys must not be reused."""
        retrying(Item.objects.filter(name__startswith=f"{self.prefix}-").delete)()

    def reset(self) -> None:
        @retrying
        def reset_sequence() -> None:
            with connection.cursor() as cursor:
                cursor.execute("DELETE FROM project_item WHERE true")
                cursor.execute("UPDATE sqlite_sequence SET seq = 0 WHERE name = %s", [SEQUENCE])

        reset_sequence()
        self.resets.append(last_write())


def live(seed: int, steps: int) -> dict[str, Any]:
    """Run random operations. Return the generated keys and the log indexes of sequence resets."""
    life = Life(seed)
    life.live(steps)
    return {"given": life.given, "resets": life.resets}


def keys_of_migrations() -> list[list[int]]:
    """Return the keys of the content types and permissions that `migrate` created."""
    return [
        list(model.objects.order_by("pk").values_list("pk", flat=True))
        for model in (ContentType, Permission)
    ]
