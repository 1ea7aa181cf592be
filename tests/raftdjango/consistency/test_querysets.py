"""A queryset can have its own consistency level."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import models
from django.db.models import Prefetch, Sum
from django.test.utils import isolate_apps

from raftdjango.consistency import ConsistentManager, ConsistentQuerySet, linearizable
from tests.support.backend.consistency_support import Node, balance, clock, local_by_default, node
from tests.support.backend.helpers import applied_index
from tests.support.backend.models import Account, Tag

__all__ = ["clock", "local_by_default", "node"]
pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.usefixtures("local_by_default")]


def accounts() -> ConsistentQuerySet[Account]:
    return ConsistentQuerySet(Account)


async def first_async(rows: Any) -> Any:
    async for row in rows:
        return row
    return None


QUERIES = {
    "evaluation": lambda rows: next(iter(rows)).balance,
    "get": lambda rows: rows.get().balance,
    "first": lambda rows: rows.first().balance,
    "latest": lambda rows: rows.latest("pk").balance,
    "slice": lambda rows: rows[0].balance,
    "in_bulk": lambda rows: next(iter(rows.in_bulk().values())).balance,
    "values": lambda rows: rows.filter(name="ada").values_list("balance", flat=True)[0],
    "iterator": lambda rows: next(rows.iterator()).balance,
    "aggregate": lambda rows: rows.aggregate(sum=Sum("balance"))["sum"],
    "count": lambda rows: 7 * rows.filter(balance=7).count(),
    "exists": lambda rows: 7 * rows.filter(balance=7).exists(),
    "contains": lambda rows: 7 * rows.filter(balance=7).contains(Account.objects.get()),
    "update": lambda rows: 7 * rows.filter(balance=7).update(name="eva"),
    "delete": lambda rows: 7 * rows.filter(balance=7).delete()[0],
    "union": lambda rows: next(iter(rows.union(Account.objects.none()))).balance,
    "async evaluation": lambda rows: async_to_sync(first_async)(rows).balance,
    "aget": lambda rows: async_to_sync(rows.aget)().balance,
    "acount": lambda rows: 7 * async_to_sync(rows.filter(balance=7).acount)(),
    "aiterator": lambda rows: async_to_sync(first_async)(rows.aiterator()).balance,
    "explain": lambda rows: rows.explain() and balance(),
}

WRITES = {"update", "delete"}
"""Writes that match no local row contact the leader even without a consistency level."""


@pytest.mark.parametrize("query", QUERIES.values(), ids=QUERIES)
def test_every_kind_of_evaluation_uses_the_querysets_level(node: Node, query: Any) -> None:
    rows = accounts().linearizable()
    assert node.asked == [], "a queryset is lazy"
    assert query(rows) == 7
    asked = len(node.asked)
    list(accounts())
    assert len(node.asked) == asked, "the level applies only to that queryset"


@pytest.mark.parametrize("query", [QUERIES[name] for name in QUERIES if name not in WRITES])
def test_evaluation_without_a_level_reads_locally(node: Node, query: Any) -> None:
    assert query(accounts()) in (0, None, False)
    assert node.asked == []


def test_querysets_level_overrides_the_enclosing_scope_and_earlier_levels(node: Node) -> None:
    with linearizable():
        assert accounts().local().get().balance == 0
        assert accounts().bounded(60).get().balance == 0
    assert node.asked == []
    assert accounts().at_least(applied_index() + 1, timeout_s=3).get().balance == 7
    assert accounts().linearizable().local().get().balance == 7
    assert [round(timeout_s) for timeout_s in node.asked] == [3]


def test_cached_results_need_no_second_consistent_read(node: Node) -> None:
    rows = accounts().linearizable()
    assert [len(rows), len(rows)] == [1, 1]
    assert len(node.asked) == 1


def test_prefetched_rows_use_the_querysets_level(node: Node) -> None:
    ada = Account.objects.get()
    node.behind(lambda: Tag.objects.create(slug="one").accounts.add(Account.objects.get()))
    (fetched,) = accounts().linearizable().prefetch_related("tags")
    assert [tag.slug for tag in fetched.tags.all()] == ["one"]
    node.behind(lambda: Tag.objects.create(slug="two").accounts.add(Account.objects.get()))
    tags = Prefetch("tags", queryset=Tag.objects.order_by("slug"))
    rows = accounts().linearizable().prefetch_related(tags).iterator(chunk_size=10)
    assert [tag.slug for tag in next(rows).tags.all()] == ["one", "two"]
    assert ada.balance == 0


def test_iterators_level_does_not_apply_to_other_queries(node: Node) -> None:
    Account.objects.create(name="bob")
    rows = accounts().linearizable().order_by("name").iterator()
    next(rows)
    asked = len(node.asked)
    balance()
    assert len(node.asked) == asked
    assert [row.name for row in rows] == ["bob"]


PARTS = {
    "a subquery": lambda part: Tag.objects.filter(accounts__in=part),
    "an annotation": lambda part: Tag.objects.annotate(one=part.values("pk")[:1]),
    "a union": lambda part: accounts().union(part),
    "an intersection of another level": lambda part: accounts().bounded(1).intersection(part),
    "and": lambda part: accounts() & part,
    "or": lambda part: accounts() | part,
    "xor": lambda part: accounts() ^ part,
}


@pytest.mark.parametrize("combine", PARTS.values(), ids=PARTS)
def test_level_on_a_nested_queryset_is_rejected(node: Node, combine: Any) -> None:
    combine(accounts())
    with pytest.raises(ValueError, match="'linearizable' cannot be used inside another query"):
        combine(accounts().linearizable())


def test_combined_querysets_keep_their_level(node: Node) -> None:
    for combined in (
        accounts().linearizable() | accounts().linearizable(),
        accounts().linearizable() & accounts(),
        accounts().linearizable().union(accounts().linearizable()),
    ):
        assert [account.balance for account in combined] == [7]


@isolate_apps("tests.support.backend")
def test_managers_offer_the_levels() -> None:
    class Fresh(models.Model):
        objects = ConsistentManager()
        others = ConsistentQuerySet.as_manager()

        class Meta:
            app_label = "backend"
            managed = False

    for manager in (Fresh.objects, Fresh.others):
        rows = manager.linearizable().filter(pk=1)
        assert str(rows._level) == "linearizable"
        assert str(manager.bounded(2)._level) == "bounded by 2 s"
        assert not hasattr(manager, "delete"), "as with any manager"
        assert manager.update.alters_data
    assert str(pickle.loads(pickle.dumps(rows.query and rows._level))) == "linearizable"


@pytest.mark.django_db(transaction=True, databases=["default", "plain"])
def test_level_on_an_unreplicated_database_is_rejected() -> None:
    with pytest.raises(ImproperlyConfigured, match="not a replicated database"):
        accounts().using("plain").linearizable().count()
