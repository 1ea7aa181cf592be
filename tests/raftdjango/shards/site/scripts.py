"""Scripts that the cluster tests run in application processes to use shards."""

from __future__ import annotations

from django.db import connections
from django.test import Client

from raftdjango.consistency import linearizable
from raftdjango.shards import all_shards, shard
from raftdjango.transaction import atomic_retry
from tests.raftdjango.shards.site.shop.models import Line, Order


def find(key: str) -> str:
    with shard(key, create=False) as alias:
        return alias


def order(*keys: str) -> list[str]:
    """Write an order with a line for each key, and return the shards."""
    aliases = []
    for key in keys:
        with shard(key) as alias:
            atomic_retry(using=alias)(_write_order)(key)  # The leader may change on a busy machine.
        aliases.append(alias)
    return aliases


def _write_order(key: str) -> None:
    Line.objects.create(order=Order.objects.create(tenant=key))


@linearizable
def orders(key: str) -> dict[str, int]:
    """Count a key's orders in each shard that has any."""
    counts = {
        alias: Order.objects.using(alias).filter(tenant=key).count() for alias in all_shards()
    }
    return {alias: count for alias, count in counts.items() if count}


def tables(alias: str) -> list[str]:
    with linearizable():
        names = connections[alias].introspection.table_names()
    return [name for name in names if not name.startswith("raftdjango_")]


def everywhere(method: str, token: str = "") -> list[str]:
    response = getattr(Client(), method)("/everywhere", headers={"Raft-Position": token})
    return [response.content.decode(), response.headers.get("Raft-Position", "")]
