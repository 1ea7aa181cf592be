"""The pages of a rush. Each reads its session and its user, and stores the visit's number."""

import json
import time
from collections.abc import Callable

from django.apps import apps
from django.contrib.auth.decorators import login_required
from django.core.cache import cache
from django.core.files.storage import default_storage
from django.db import transaction
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from raftdjango.transaction import yield_lock
from shop.celery import send_receipt
from shop.fill import PRODUCTS
from shop.models import Line, Note, Order, Product
from shop.urls import api_product, health, product

PAYMENT_S = 0.2


@transaction.atomic
def place_order(request: HttpRequest, number: int, charge: Callable[[], None]) -> HttpResponse:
    product = Product.objects.get(pk=number % PRODUCTS + 1)
    order = Order.objects.create(user=request.user)
    for _ in range(3):
        Line.objects.create(order=order, product=product)
    charge()
    order.total = number
    order.save()
    return HttpResponse()


@login_required
def checkout(request: HttpRequest, number: int) -> HttpResponse:
    return place_order(request, number, charge=lambda: None)


@login_required
def pay(request: HttpRequest, number: int) -> HttpResponse:
    def charge() -> None:
        yield_lock()
        time.sleep(PAYMENT_S)

    return place_order(request, number, charge)


@login_required
def stall(request: HttpRequest, seconds: int) -> HttpResponse:
    return place_order(request, 0, charge=lambda: time.sleep(seconds))


@login_required
def create(request: HttpRequest, number: int) -> HttpResponse:
    Note.objects.create(user=request.user, text=str(number))
    return HttpResponse()


@login_required
def set_in_cache(request: HttpRequest, number: int) -> HttpResponse:
    cache.set(str(number), number, timeout=None)
    return HttpResponse()


@login_required
def upload(request: HttpRequest, number: int) -> HttpResponse:
    default_storage.save(str(number), request.FILES["file"])
    return HttpResponse()


@login_required
def delay(request: HttpRequest, number: int) -> HttpResponse:
    send_receipt.delay(number)
    return HttpResponse()


def written(request: HttpRequest, page: str, first: int, last: int) -> HttpResponse:
    """List the numbers that a page has stored, including any duplicates."""
    if page == "create":
        found = Note.objects.using("default").values_list("text", flat=True)
    elif page == "cache":
        found = cache.get_many(list(map(str, range(first, last + 1))))
    elif page == "upload":
        found = [name.partition("_")[0] for name in default_storage.listdir("")[1]]
    elif page == "delay":
        tasks = apps.get_model("raftdjango_celery.QueuedTask").objects.all()
        found = [json.loads(task.payload)["headers"]["argsrepr"].strip("(,)") for task in tasks]
    else:
        found = Order.objects.using("default").values_list("total", flat=True)
    return JsonResponse([n for n in map(int, found) if first <= n <= last], safe=False)


urlpatterns = [
    path("products/<int:pk>", product),
    path("api/products/<int:pk>", api_product),
    path("checkout/<int:number>", checkout),
    path("pay/<int:number>", pay),
    path("create/<int:number>", create),
    path("cache/<int:number>", set_in_cache),
    path("upload/<int:number>", upload),
    path("delay/<int:number>", delay),
    path("stall/<int:seconds>", stall),
    path("written/<page>/<int:first>/<int:last>", written),
    path("raft/health", health),
]
