"""The clients of `hot_rows.py`: threads that write the same few rows with ordinary ORM code."""

from __future__ import annotations

import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any

from django.db import connections, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import modes
from tests.support.project.models import Account, Item, Tag

SLOW_S = 0.3
yields_soon = modes.override(modes.Mode(idle_s=modes.YIELD_TIMEOUT_S), None)
"""Makes a slow transaction yield the write lock, even after it has written."""


def hot_name(rng: random.Random, rows: int) -> str:
    return f"hot-{rng.randrange(rows)}"


def fresh_name() -> str:
    """Return a row name that all clients share and that changes every half second."""
    return f"fresh-{int(time.monotonic() * 2)}"


# The clients' operations. `OPERATIONS` records which of them increment the row.


def lock_and_save(name: str) -> None:
    with transaction.atomic():
        account = Account.objects.select_for_update().get(name=name)
        account.balance += 1
        account.save()


def update_in_block(name: str) -> None:
    with transaction.atomic():
        Account.objects.filter(name=name).update(balance=F("balance") + 1)


@yields_soon
def slow_block(name: str) -> None:
    with transaction.atomic():
        account = Account.objects.select_for_update().get(name=name)
        time.sleep(SLOW_S)
        account.balance += 1
        account.save()


@yields_soon
def slow_after_write(name: str) -> None:
    with transaction.atomic():
        Account.objects.filter(name=name).update(balance=F("balance") + 1)
        time.sleep(SLOW_S)


def add_tag_to_hot(name: str) -> None:
    Account.objects.get(name=name).tags.add(Tag.objects.get(name="hot"))


def remove_tag_of_hot(name: str) -> None:
    Account.objects.get(name=name).tags.remove(Tag.objects.get(name="hot"))


def get_or_create_fresh(name: str) -> None:
    Item.objects.get_or_create(name=name, defaults={"value": 0})


def update_or_create_fresh(name: str) -> None:
    Item.objects.update_or_create(
        name=name, defaults={"value": F("value") + 1}, create_defaults={"value": 1}
    )


def in_block(operation: Callable[[str], None]) -> Callable[[str], None]:
    def run(name: str) -> None:
        with transaction.atomic():
            operation(name)

    return run


OPERATIONS: dict[str, tuple[int, bool, Callable[[str], None]]] = {
    "select_for_update(), save()": (8, True, lock_and_save),
    "atomic(): update(F())": (8, True, update_in_block),
    "slow, row locked": (1, True, slow_block),
    "slow, row written": (1, True, slow_after_write),
    "add()": (4, False, add_tag_to_hot),
    "remove()": (4, False, remove_tag_of_hot),
    "get_or_create()": (4, False, get_or_create_fresh),
    "atomic(): get_or_create()": (4, False, in_block(get_or_create_fresh)),
    "update_or_create()": (4, True, update_or_create_fresh),
    "atomic(): update_or_create()": (4, True, in_block(update_or_create_fresh)),
}
"""Each operation's weight, whether it increments the row, and its function."""


def write_hot_rows(numbers: list[int], seed: int, rows: int, seconds: float) -> dict[str, Any]:
    """Run each client in a thread for `seconds`. Return latencies, errors and increments."""
    waits: dict[str, list[float]] = defaultdict(list)
    errors: dict[str, Counter[str]] = defaultdict(Counter)
    examples: dict[str, str] = {}
    acknowledged: Counter[str] = Counter()
    uncertain: Counter[str] = Counter()
    until = time.monotonic() + seconds
    weights = [weight for weight, _, _ in OPERATIONS.values()]
    noting = threading.Lock()

    def client(number: int) -> None:
        rng = random.Random(f"{seed} {number}")
        try:
            while (began := time.monotonic()) < until:
                (kind,) = rng.choices([*OPERATIONS], weights)
                _, counts, operation = OPERATIONS[kind]
                name = fresh_name() if "or_create" in kind else hot_name(rng, rows)
                failure = None
                try:
                    operation(name)
                except Exception as error:
                    failure = error
                with noting:
                    waits[kind].append(time.monotonic() - began)
                    if failure is None:
                        acknowledged[name] += counts
                        continue
                    cls = type(failure).__name__
                    errors[kind][cls] += 1
                    examples.setdefault(cls, str(failure))
                    uncertain[name] += counts and cls == "CommitUncertain"
        finally:
            connections.close_all()

    threads = [threading.Thread(target=client, args=(number,)) for number in numbers]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return {
        "waits": waits,
        "errors": errors,
        "examples": examples,
        "acknowledged": acknowledged,
        "uncertain": uncertain,
    }


def make_hot_rows(rows: int) -> None:
    Account.objects.bulk_create(Account(name=f"hot-{n}") for n in range(rows))
    Tag.objects.create(name="hot")


def hot_counters() -> dict[str, int]:
    """Return the value of each counter, keyed by row name."""
    return {
        **dict(Account.objects.filter(name__startswith="hot-").values_list("name", "balance")),
        **dict(Item.objects.filter(name__startswith="fresh-").values_list("name", "value")),
    }


__all__ = ["hot_counters", "make_hot_rows", "write_hot_rows"]
