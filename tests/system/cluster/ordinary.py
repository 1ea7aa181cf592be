"""Scripts and views in ordinary Django code, which does not handle conflicts or retry.

The functions under "actions" are written as they would be for any other database. Application
processes call them through `at_once()`, which starts each round simultaneously in all processes.
"""

from __future__ import annotations

import mmap
import time
from collections import Counter
from datetime import timedelta
from pathlib import Path
from typing import Any

from django.contrib.sessions.models import Session
from django.db import connection, models, transaction
from django.db.models import F
from django.http import HttpRequest, HttpResponse
from django.test import Client
from django.urls import path
from django.utils import timezone

from raftdjango.consistency import linearizable
from raftdjango.transaction import atomic_retry, transaction_mode
from tests.support.project.models import Account, Item, Tag
from tests.system.cluster.holding import *  # noqa: F403
from tests.system.cluster.hot_clients import *  # noqa: F403
from tests.system.cluster.racing import *  # noqa: F403
from tests.system.cluster.scripts import *  # noqa: F403

MEET_S_MAX = 150.0
"""Timeout for a `Meeting`: longer than any write, but shorter than the harness's script timeout."""


class Meeting:
    """A barrier that releases several processes at the same moment."""

    def __init__(self, file: str, number: int, processes: int) -> None:
        with Path(file).open("r+b") as shared:
            self._rounds = memoryview(mmap.mmap(shared.fileno(), 8 * processes)).cast("Q")
        self._number = number

    def wait(self) -> None:
        self._rounds[self._number] += 1
        mine = self._rounds[self._number]
        # `wait_until()` polls too slowly to release the processes simultaneously.
        deadline = time.monotonic() + MEET_S_MAX
        while min(self._rounds) < mine:
            if time.monotonic() > deadline:
                raise TimeoutError("another process did not come")
            time.sleep(0.0002)


def catch_up() -> None:
    """Wait until this machine has applied all committed writes."""
    with linearizable():
        Account.objects.exists()


def at_once(
    action: str, case: str, rounds: int, file: str, number: int, processes: int
) -> dict[str, Any]:
    """Run an action once per round, in sync with the other processes. Return results and errors."""
    meeting = Meeting(file, number, processes)
    errors: Counter[str] = Counter()
    examples: dict[str, str] = {}
    gave = []
    catch_up()
    for n in range(rounds):
        meeting.wait()
        try:
            gave.append(globals()[action](case, n))
        except Exception as error:
            errors[type(error).__name__] += 1
            examples.setdefault(type(error).__name__, str(error))
    return {"gave": gave, "errors": errors, "examples": examples}


def traffic(stop_file: str, prefix: str) -> dict[str, Any]:
    """Create ten rows a second until `stop_file` exists. Return the count and the errors."""
    created = 0
    errors = []
    while not Path(stop_file).exists():
        began = time.monotonic()
        try:
            Item.objects.create(name=f"{prefix}-{created}")
            created += 1
        except Exception as error:
            errors.append(f"{type(error).__name__}: {error}")
        time.sleep(max(0.0, began + 0.1 - time.monotonic()))
    return {"created": created, "errors": errors}


# -- test setup and inspection --------------------------------------------------------------------


@atomic_retry
def prepare_accounts(case: str, count: int, tags: list[str]) -> None:
    """Create the tags "first" and "second", and `count` accounts that have the listed tags."""
    both = {name: Tag.objects.create(name=f"{case}-{name}") for name in ("first", "second")}
    accounts = Account.objects.bulk_create(Account(name=f"{case}-{n}") for n in range(count))
    Account.tags.through.objects.bulk_create(
        Account.tags.through(account=account, tag=both[name])
        for account in accounts
        for name in tags
    )


def tags_of(case: str) -> list[list[str]]:
    """Return the tag names of each of the test case's accounts."""
    return [
        [tag.name.removeprefix(f"{case}-") for tag in account.tags.order_by("name")]
        for account in Account.objects.filter(name__startswith=f"{case}-").order_by("pk")
    ]


def balance(name: str) -> int:
    return Account.objects.get(name=name).balance


@atomic_retry
def add_sessions(case: str, start: int, stop: int) -> None:
    """Create expired sessions."""
    long_ago = timezone.now() - timedelta(days=30)
    Session.objects.bulk_create(
        Session(session_key=f"{case}-{n}", session_data="x" * 200, expire_date=long_ago)
        for n in range(start, stop)
    )


def count_sessions() -> int:
    return Session.objects.count()


def make_tags(case: str, count: int) -> list[int]:
    return [
        tag.pk for tag in Tag.objects.bulk_create(Tag(name=f"{case}-{n}") for n in range(count))
    ]


# -- actions: transactions ------------------------------------------------------------------------


def take_one(case: str, _: int) -> None:
    with transaction.atomic():
        account = Account.objects.select_for_update().get(name=case)
        account.balance -= 1
        account.save()


def take_one_by_statement(case: str, _: int) -> None:
    with transaction.atomic():
        Account.objects.filter(name=case).update(balance=F("balance") - 1)


def take_one_unasked(case: str, _: int) -> None:
    with transaction.atomic():
        account = Account.objects.get(name=case)
        account.balance -= 1
        account.save()


def take_one_either_way(case: str, n: int) -> None:
    (take_one_unasked if n % 2 else take_one_by_statement)(case, n)


def create_many(case: str, rows: int) -> None:
    Item.objects.bulk_create(Item(name=f"{case}-{n}") for n in range(rows))


def delete_items(case: str) -> int:
    return Item.objects.filter(name__startswith=f"{case}-").delete()[0]


def delete_accounts(case: str) -> dict[str, int]:
    """Delete the case's accounts with their related rows, and return the counts by model."""
    return Account.objects.filter(name__startswith=f"{case}-").delete()[1]


def import_rows(case: str, rows: int) -> None:
    """Look up and save each row inside a single transaction, as import libraries do."""
    with transaction.atomic():
        for n in range(rows):
            item = Item.objects.filter(name=f"{case}-{n}").first() or Item(name=f"{case}-{n}")
            item.value = n
            time.sleep(0.01)  # Simulates parsing and validating the row.
            item.save()


def update_regardless(case: str, n: int) -> list[str]:
    """Run a transaction on a new connection, continue after every error, and return the errors.

    The transaction pauses twice for about `YIELD_TIMEOUT_S`, so it loses the write lock just as it
    resumes.
    """
    errors = []
    connection.close()
    with transaction_mode("DEFERRED"), transaction.atomic():
        Item.objects.create(name=f"{case} round {n}")
        for position, item in enumerate(Item.objects.filter(name__startswith=f"{case}-")):
            time.sleep(0.196 + n * 0.002 if position in {5, 15} else 0.002)
            try:
                Item.objects.filter(name=item.name).update(value=F("value") + 1)
            except Exception as error:
                errors.append(repr(error))
    return errors


def change_schema(times: int) -> None:
    """Apply and revert backward-compatible schema changes, as migrations do."""
    field = models.IntegerField(null=True)
    field.set_attributes_from_name("more")
    index = models.Index(fields=["balance"], name="by_balance")
    steps = [("add_field", Item, field), ("add_index", Account, index), ("add_field", Tag, field)]
    steps += [(step.replace("add", "remove"), model, what) for step, model, what in steps]
    for step, model, what in steps * times:
        with connection.schema_editor() as editor:
            getattr(editor, step)(model, what)


# -- actions: the same new row --------------------------------------------------------------------


def ignore_conflicts(case: str, n: int) -> None:
    Item.objects.bulk_create([Item(name=f"{case}-{n}", value=1)], ignore_conflicts=True)


def update_conflicts(case: str, n: int) -> None:
    Item.objects.bulk_create(
        [Item(name=f"{case}-{n}", value=1)],
        update_conflicts=True,
        unique_fields=["name"],
        update_fields=["value"],
    )


def get_or_create_one(case: str, n: int) -> int:
    return Item.objects.get_or_create(name=f"{case}-{n}", defaults={"value": 1})[0].pk


def update_or_create_one(case: str, n: int) -> int:
    return Item.objects.update_or_create(name=f"{case}-{n}", defaults={"value": 1})[0].pk


def count_or_create(case: str, n: int) -> int:
    return Item.objects.update_or_create(
        name=f"{case}-{n}", defaults={"value": F("value") + 1}, create_defaults={"value": 1}
    )[0].pk


def ignore_conflicts_in_block(case: str, n: int) -> None:
    with transaction.atomic():
        ignore_conflicts(case, n)


def update_conflicts_in_block(case: str, n: int) -> None:
    with transaction.atomic():
        update_conflicts(case, n)


def get_or_create_one_in_block(case: str, n: int) -> int:
    with transaction.atomic():
        return get_or_create_one(case, n)


def update_or_create_one_in_block(case: str, n: int) -> int:
    with transaction.atomic():
        return update_or_create_one(case, n)


def count_or_create_in_block(case: str, n: int) -> int:
    with transaction.atomic():
        return count_or_create(case, n)


# -- actions: many to many ------------------------------------------------------------------------


def add_tag(case: str, n: int) -> None:
    Account.objects.get(name=f"{case}-{n}").tags.add(Tag.objects.get(name=f"{case}-first"))


def remove_tag(case: str, n: int) -> None:
    Account.objects.get(name=f"{case}-{n}").tags.remove(Tag.objects.get(name=f"{case}-first"))


def set_tags(case: str, n: int) -> None:
    Account.objects.get(name=f"{case}-{n}").tags.set([Tag.objects.get(name=f"{case}-second")])


def clear_tags(case: str, n: int) -> None:
    Account.objects.get(name=f"{case}-{n}").tags.clear()


# -- actions: locked rows -------------------------------------------------------------------------


def next_job(case: str) -> str:
    jobs = Item.objects.filter(name__startswith=f"{case}-", value=0).order_by("name")
    return jobs.select_for_update(skip_locked=True)[0].name


def take_next(case: str, _: int) -> str | None:
    """Claim the next job of a queue. Return None if every job is finished or locked."""
    with transaction.atomic():
        jobs = Item.objects.filter(name__startswith=f"{case}-", value=0).order_by("name")
        for job in jobs.select_for_update(skip_locked=True)[:1]:
            job.value = 1
            job.save()
            return job.name
    return None


def try_to_take(name: str) -> int:
    """Lock an account with `nowait=True`, and return its balance."""
    with transaction.atomic():
        return read_for_update(name, {"nowait": True})


def read_for_update(name: str, how: dict[str, bool] | None = None) -> int:
    return Account.objects.select_for_update(**how or {}).get(name=name).balance


def take_one_bare(case: str, key: int) -> None:
    Account.objects.filter(pk=key).update(balance=F("balance") - 1)


def take_one_by_key(case: str, key: int) -> None:
    with transaction.atomic():
        take_one_bare(case, key)


def take_one_with_a_lock(case: str, key: int) -> None:
    with transaction.atomic():
        Item.objects.select_for_update().get(name=f"{case} other")
        take_one_bare(case, key)


# -- the site -------------------------------------------------------------------------------------

ran: list[str] = []
"""The name passed to each run of the `order` view in this process."""


def count(request: HttpRequest, name: str) -> HttpResponse:
    Account.objects.filter(name=name).update(balance=F("balance") - 1)
    return HttpResponse(name)


def count_by_hand(request: HttpRequest, name: str) -> HttpResponse:
    account = Account.objects.select_for_update().get(name=name)
    account.balance -= 1
    account.save()
    return HttpResponse(name)


def order(request: HttpRequest, name: str) -> HttpResponse:
    """Write a row, then wait for a slow mail server."""
    ran.append(name)
    Item.objects.create(name=name)
    time.sleep(0.8)
    return HttpResponse(name)


def show(request: HttpRequest, name: str) -> HttpResponse:
    return HttpResponse(headers={"Balance": balance(name)})


def buy(request: HttpRequest, name: str) -> HttpResponse:
    Item.objects.create(name=request.GET["item"])
    return count_by_hand(request, name)


urlpatterns = [
    path(f"{view.__name__}/<str:name>", view) for view in (count, count_by_hand, order, show, buy)
]


def shown(method: str, name: str) -> int:
    return int(Client().generic(method, f"/show/{name}").headers["Balance"])


def serve_until(stop_file: str, name: str, prefix: str) -> int:
    """Serve pages and purchases until `stop_file` exists, and return the number of purchases."""
    client = Client()
    bought = 0
    while not bought or not Path(stop_file).exists():
        shown("GET", name)
        client.generic(["POST", "GET"][bought % 2], f"/buy/{name}?item={prefix}-{bought}")
        bought += 1
    return bought


def get_count(case: str, _: int) -> int:
    return Client().get(f"/count/{case}").status_code


def post_count(case: str, _: int) -> int:
    return Client().post(f"/count/{case}").status_code


def get_count_by_hand(case: str, _: int) -> int:
    return Client().get(f"/count_by_hand/{case}").status_code


def post_order(case: str, n: int) -> int:
    return Client().post(f"/order/{case}-{n}").status_code


def count_runs(case: str) -> int:
    return sum(name.startswith(f"{case}-") for name in ran)
