"""Views and scripts for `test_outage.py`."""

from __future__ import annotations

from django.contrib.auth.models import User
from django.core.cache import cache
from django.db import connection, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path
from django.views.decorators.cache import cache_page

from raftdjango.consistency import linearizable, local
from tests.support.project.models import Item
from tests.system.cluster.scripts import create_item

__all__ = ["create_item"]


def count(request):
    return HttpResponse(str(Item.objects.count()))


def write(request):
    Item.objects.create(name=request.GET["name"])
    return HttpResponse("saved")


urlpatterns = [
    path("cached", cache_page(60)(count)),
    path("cached-outside", transaction.non_atomic_requests(cache_page(60)(count))),
    path("write", write),
    path("write-outside", transaction.non_atomic_requests(lambda request: write(request))),
]


def get(url: str) -> tuple[int, str, str | None]:
    response = Client().get(url)
    return response.status_code, response.content.decode(), response.headers.get("Retry-After")


def create_staff_user(name, password):
    User.objects.create_user(name, password=password, is_staff=True)


def locally(function: str, *arguments: str) -> object:
    with local():
        return globals()[function](*arguments)


def expire_cache() -> int:
    with connection.cursor() as cursor:
        return cursor.execute("UPDATE cache SET expires = '2001-01-01 00:00:00'").rowcount


def delete_from_cache() -> None:
    cache.delete("key")


def read_in_a_transaction() -> int:
    with transaction.atomic():
        return Item.objects.count()


def read_fresh() -> int:
    with linearizable():
        return Item.objects.count()
