"""The soak's operations, which run in application processes, and its Celery app."""

from __future__ import annotations

import random
import time
import uuid
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import celery
from django.apps import apps
from django.contrib.sessions.backends.db import SessionStore
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.db import Error, connections, transaction
from django.db.models import F, QuerySet
from django.utils import timezone
from kombu.exceptions import OperationalError as BrokerError

from raftdjango.exceptions import LockLost
from raftdjango.transaction import yield_lock

ITEMS = 1000
CACHE_KEYS = 20_000
CACHE_VALUE_BYTES = 4_000
UPLOAD_BYTES = (10_000, 50_000, 100_000, 200_000, 1_000_000)

app = celery.Celery("soak")
app.config_from_object("django.conf:settings", namespace="CELERY")


def items() -> QuerySet:
    # Celery imports this module before Django has loaded the models.
    return apps.get_model("project.Item").objects.all()


def random_item() -> QuerySet:
    return items().filter(pk=random.randint(1, ITEMS))


def read_row() -> None:
    random_item().values_list("count").get()


def read_cache() -> None:
    cache.get(f"page-{random.randrange(CACHE_KEYS)}")


def create() -> None:
    items().create(owner=0, name="order", note="x" * 500, price=1, created=timezone.now())


def update() -> None:
    random_item().update(count=F("count") + 1)


@transaction.atomic
def order() -> None:
    item = random_item().select_for_update().get()
    item.count += 1
    item.save()
    create()


@transaction.atomic
def order_with_payment() -> None:
    item = random_item().select_for_update().get()
    yield_lock()
    time.sleep(0.02)
    item.count += 1
    item.save()


def write_cache() -> None:
    cache.set(f"page-{random.randrange(CACHE_KEYS)}", random.randbytes(CACHE_VALUE_BYTES))


def upload() -> None:
    content = ContentFile(random.randbytes(random.choice(UPLOAD_BYTES)))
    default_storage.save(uuid.uuid4().hex, content)


@app.task(name="count")
def count_in_background() -> None:
    update()


def send_task() -> None:
    count_in_background.delay()


def hold_named_lock() -> None:
    from raftdjango.locks import lock  # This module imports models.

    with lock(f"order-{uuid.uuid4()}"):
        pass


def start_session() -> None:
    session = SessionStore()
    session.set_expiry(60)
    session.save()


READS = (read_row, read_cache)
WRITES = {
    create: 25,
    update: 20,
    write_cache: 25,
    order: 12,
    order_with_payment: 4,
    send_task: 4,
    hold_named_lock: 4,
    start_session: 4,
    upload: 2,
}
"""Each kind of write, and its percentage of all writes."""


def choose_operation(write_share: float) -> Callable[[], None]:
    if random.random() < write_share:
        return random.choices(list(WRITES), list(WRITES.values()))[0]
    return random.choice(READS)


@transaction.atomic
def fill() -> None:
    model = items().model
    now = timezone.now()
    items().bulk_create(model(pk=n + 1, owner=n, price=1, created=now) for n in range(ITEMS))


def run(count: int, threads: int, write_share: float, interval_s: float) -> dict[str, int]:
    """Start an operation every `interval_s` seconds. Return the number of errors of each class."""
    numbers = iter(range(count))
    started = time.monotonic()

    def work() -> Counter[str]:
        errors: Counter[str] = Counter()
        for number in numbers:
            if interval_s:
                time.sleep(max(0, started + number * interval_s - time.monotonic()))
            try:
                choose_operation(write_share)()
            except (Error, BrokerError, LockLost) as error:
                errors[type(error).__name__] += 1
        connections.close_all()
        return errors

    with ThreadPoolExecutor(threads) as pool:
        futures = [pool.submit(work) for _ in range(threads)]
    return sum((future.result() for future in futures), Counter())
