"""A shop that caches one price. These functions also run on earlier releases."""

import asyncio
import random
from pathlib import Path

from asgiref.sync import async_to_sync, sync_to_async
from channels.layers import get_channel_layer
from django.core.cache import cache, caches
from django.core.signals import request_finished, request_started
from django.db import connections, transaction
from django.test import RequestFactory

from raftdjango.backends.node_client.callers import current_caller
from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
from raftdjango.consistency import local
from tests.support.project.models import Account


def call(method, *arguments):
    return getattr(cache, method)(*arguments)


def price():
    return Account.objects.get(name="price").balance


def set_price(value):
    Account.objects.update_or_create(name="price", defaults={"balance": value})


def delete_price():
    Account.objects.filter(name="price").delete()


def set_price_and_delete_before_the_commit(value, key):
    with transaction.atomic():
        set_price(value)
        cache.delete(key)


# Each of the following pages caches the price in its own way, and is named after its key.


def plain(key="plain"):
    value = cache.get(key)
    if value is None:
        value = price()
        cache.set(key, value)
    return value


def added():
    value = cache.get("added")
    if value is None:
        value = price()
        cache.add("added", value)
    return value


def default():
    return cache.get_or_set("default", price)


def early():
    return plain("early")


def atomic():
    with transaction.atomic():
        return plain("atomic")


def generation():
    return plain(f"generation{cache.get('generation')}")


def snapshot():
    with transaction.atomic():
        price()
        return plain(f"snapshot{cache.get('generation')}")


def stamp():
    found = caches["fill_only"].get_many(["stamp", "result"])
    if "result" in found and found["result"][0] == found.get("stamp"):
        return found["result"][1]
    value = price()
    caches["fill_only"].set_many({"result": (found.get("stamp"), value)})
    return value


@async_to_sync
async def gathered():
    (value,) = await asyncio.gather(cache.aget("gathered"))
    if value is None:
        value = await sync_to_async(price)()
        await cache.aset("gathered", value)
    return value


def read_locally(page):
    """Call a function in a request that does not wait for current data."""
    token = current_caller.set(RequestFactory().get("/"))
    try:
        with local():
            return globals()[page]()
    finally:
        current_caller.reset(token)


def visit(pages):
    """Request each page without waiting for current data, and return the prices that it shows."""
    prices = {}
    for page in pages:
        request_started.send(None)
        prices[page] = read_locally(page)
        request_finished.send(None)
    return prices


def wait_patiently(path):
    """Disable the read timeouts, and create a file as soon as a reader waits for a log position."""
    from raftdjango.cache import refills
    from raftdjango.channels import endpoint

    refresh = ConsistencyTracker.refresh

    def report_and_refresh(self, timeout_s, **options):
        Path(path).touch()
        return refresh(self, timeout_s, **options)

    refills.CATCH_UP_TIMEOUT_S = 120
    endpoint.SENDER_TIMEOUT_S = 120
    ConsistencyTracker.refresh = report_and_refresh


def plain_and_stamp():
    return cache.get_many(["plain", "stamp"])


def price_under_lock():
    return cache.add("lock", 1) and price()


def layer(method, *arguments):
    return async_to_sync(getattr(get_channel_layer(), method))(*arguments)


def price_after_message(channel):
    assert layer("receive", channel) == {"type": "changed"}
    with local():  # Only the layer may wait, as on a replica.
        return price()


def churn(count):
    """Write to the small cache, and check its totals and its size after every write."""
    small = caches["small"]
    for _ in range(count):
        write = random.choice([small.set, small.set, small.set, small.add])
        value = bytes(random.choice([700, 3000, 7000]))
        write(f"key{random.randrange(40)}", value, random.choice([None, 60, 0.01]))
        with connections["cache"].cursor() as cursor:
            cursor.execute(
                "SELECT small_bytes, large_bytes, total(size * (1 - is_large)), "
                "total(size * is_large) FROM raft_cache_usage LEFT JOIN raft_cache "
                "USING (namespace) WHERE namespace = 'small' GROUP BY namespace"
            )
            for row in cursor.fetchall():
                assert row[:2] == row[2:]
                # On a busy machine, a replayed transaction may exceed the limit by one entry.
                assert sum(row[:2]) < 2 * 65536
