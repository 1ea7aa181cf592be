"""Every buyer who is charged gets an order, with `KEEP_LOCK` and with the guide's checkout."""

from __future__ import annotations

import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from uuid import UUID

import pytest
from django.db import connection, models, transaction
from django.db.models import F
from django.http import HttpResponse
from django.test import Client
from django.test.utils import isolate_apps
from django.urls import path

from raftdjango.backends.sqlite3 import write_lock
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import has_lock, kept_open, names
from tests.support.backend.helpers import elsewhere
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True),
    pytest.mark.urls(__name__),
]

GUIDE = Path(__file__).parents[3] / "docs/guides/writing-code.md"
BUYERS = 6


class SoldOut(Exception):
    pass


@pytest.fixture
def shop():
    with isolate_apps("tests.support.backend"):

        class Product(models.Model):
            stock = models.IntegerField()
            price = 10

            class Meta:
                app_label = "backend"
                db_table = "checkout_product"

        class Order(models.Model):
            user = models.IntegerField()
            product = models.ForeignKey(Product, models.CASCADE)
            payment_id = models.UUIDField(null=True)
            reference = models.UUIDField(null=True)

            class Meta:
                app_label = "backend"
                db_table = "checkout_order"

    with connection.schema_editor() as editor:
        editor.create_model(Product)
        editor.create_model(Order)
    yield SimpleNamespace(Product=Product, Order=Order, SoldOut=SoldOut)
    with connection.schema_editor() as editor:
        editor.delete_model(Order)
        editor.delete_model(Product)


def errors_of_buyers(buy):
    """Call `buy(user)` concurrently for all buyers, and return the exceptions."""
    with ThreadPoolExecutor(BUYERS) as pool:
        futures = [pool.submit(elsewhere, lambda user=user: buy(user)) for user in range(BUYERS)]
    return [future.exception() for future in futures if future.exception()]


def wait_beyond_the_limit_for_readers():
    hold = connection.replication.transaction.lock.hold
    wait_until(lambda: not has_lock() or hold.last_check_s > 0.4, "the watchdog")


def test_keep_lock_saves_an_order_for_each_charge(shop, settings):
    product_id = shop.Product.objects.create(stock=100).pk
    all_are_paying = threading.Barrier(BUYERS)

    @transaction.atomic
    def buy(user, pay):
        product = shop.Product.objects.get(pk=product_id)
        pay()
        shop.Order.objects.create(user=user, product=product)
        shop.Product.objects.update(stock=F("stock") - 1)

    settings.RAFTDJANGO = {"KEEP_LOCK": False}
    errors = errors_of_buyers(lambda user: buy(user, lambda: all_are_paying.wait(30)))
    assert [type(error) for error in errors] == [TransactionConflict] * (BUYERS - 1)
    assert 'set RAFTDJANGO["KEEP_LOCK"] to True' in str(errors[0])

    settings.RAFTDJANGO = {}
    assert errors_of_buyers(lambda user: buy(user, wait_beyond_the_limit_for_readers)) == []
    assert shop.Order.objects.count() == 100 - shop.Product.objects.get().stock == 1 + BUYERS


def checkout_from_guide(shop, charge):
    blocks = re.findall(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)
    (source,) = [block for block in blocks if "def checkout" in block]
    namespace = {**vars(shop), "charge": charge}
    exec(source, namespace)
    return namespace["checkout"]


def test_buyers_of_different_products_pay_concurrently(shop):
    products = [shop.Product.objects.create(stock=1) for _ in range(BUYERS)]
    all_are_paying = threading.Barrier(BUYERS)

    def charge(user, price, reference, timeout):
        assert not has_lock()
        all_are_paying.wait(30)
        return reference

    checkout = checkout_from_guide(shop, charge)
    assert errors_of_buyers(lambda user: checkout(user, products[user].pk)) == []
    assert shop.Order.objects.filter(payment_id=F("reference"), product__stock=0).count() == BUYERS


def test_buyers_of_one_product_are_only_charged_for_an_order(shop):
    product = shop.Product.objects.create(stock=BUYERS - 2)
    charges = {}

    def charge(user, price, reference, timeout):
        assert isinstance(reference, UUID)
        charges[reference] = user
        elsewhere(lambda: shop.Product.objects.create(stock=0))

    checkout = checkout_from_guide(shop, charge)
    errors = errors_of_buyers(lambda user: checkout(user, product.pk))
    assert [type(error) for error in errors] == [SoldOut, SoldOut]
    assert dict(shop.Order.objects.values_list("reference", "user")) == charges


@transaction.atomic
def hold_phase():
    names()
    hold = connection.replication.transaction.lock.hold
    return hold.phase.value if hold else "none"


urlpatterns = [path("", lambda request: HttpResponse(headers={"Phase": hold_phase()}))]


@pytest.mark.parametrize("atomic_requests", [False, True])
@pytest.mark.parametrize("method", ["GET", "HEAD", "OPTIONS", "POST", "DELETE"])
def test_safe_requests_do_not_keep_the_lock(method, atomic_requests):
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=atomic_requests):
        phase = Client().generic(method, "/").headers["Phase"]
    safe_phase = "none" if atomic_requests else "reader"
    assert phase == ("firm" if method in ("POST", "DELETE") else safe_phase)


@pytest.mark.parametrize("option", ["skip_locked", "nowait"])
def test_keep_lock_applies_to_queries_that_do_not_wait_for_rows(shop, option):
    with transaction.atomic():
        assert not shop.Product.objects.select_for_update(**{option: True})
        assert has_lock()


def test_first_query_waits_for_a_restart_as_long_as_a_write(settings):
    settings.RAFTDJANGO = {"COMMIT_TIMEOUT_S": 17}
    hold_phase()
    client = connection.replication.transaction.executor.proposer.client
    # A reader that has given up on the raftnode says nothing about a longer wait.
    with (
        mock.patch.object(client, "lock", side_effect=ClusterUnavailable),
        transaction_mode("IMMEDIATE"),
    ):
        assert hold_phase() == "none"
    with mock.patch.object(client, "lock", wraps=client.lock) as lock:
        assert hold_phase() == "firm"
    assert lock.call_args.kwargs == {"timeout_s": 17}


def test_explicit_mode_overrides_keep_lock():
    with transaction_mode("DEFERRED"):
        assert hold_phase() == "none"


def test_first_query_fails_instead_of_running_without_the_lock(monkeypatch):
    with kept_open(names):
        monkeypatch.setattr(write_lock, "ACQUIRE_TIMEOUT_S", 0)
        connection.ensure_connection()
        monkeypatch.setattr(connection.replication.transaction.lock, "timeout_s", 0)
        with pytest.raises(ClusterUnavailable):
            hold_phase()
