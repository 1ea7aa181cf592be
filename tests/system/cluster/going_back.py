"""Scripts that create and delete orders, which are stored as `Account` rows."""

from __future__ import annotations

import hashlib

from tests.support.project.models import Account, Note, Tag

__all__ = ["delete_orders", "orders_digest", "take_orders"]


def take_orders(count: int) -> None:
    orders = Account.objects.bulk_create(
        Account(name=f"order {n}", balance=n) for n in range(count)
    )
    Note.objects.bulk_create(Note(account=order, text=order.name) for order in orders[::2])
    Tag.objects.create(name="urgent").account_set.add(*orders[:10])


def delete_orders() -> int:
    return Account.objects.all().delete()[0]


def orders_digest() -> list[object]:
    """Return the number of orders, and a digest of the orders and their related rows."""
    tables = [Account, Note, Account.tags.through]
    rows = [list(model.objects.order_by("pk").values_list()) for model in tables]
    return [len(rows[0]), hashlib.sha256(repr(rows).encode()).hexdigest()]
