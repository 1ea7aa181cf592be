"""The pages. Each reads its session or its token first, outside of any transaction."""

from collections import Counter

from django.conf import settings
from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.decorators import login_required
from django.contrib.sessions.models import Session
from django.core.cache import cache
from django.db import connections, router, transaction
from django.db.models import Sum
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.shortcuts import redirect, render
from django.urls import path

from shop.models import Line, Note, Order, Product


@login_required
def product(request: HttpRequest, pk: int) -> HttpResponse:
    return render(request, "shop/products.html", {"products": [Product.objects.get(pk=pk)]})


@login_required
def ordered(request: HttpRequest) -> HttpResponse:
    products = [line.product for line in Line.objects.order_by("pk")[:8]]
    return render(request, "shop/products.html", {"products": products})


@login_required
def note(request: HttpRequest) -> HttpResponse:
    note = Note.objects.create(user=request.user, text=request.POST["text"])
    return redirect(f"/notes/{note.pk}")


@login_required
def cached_note(request: HttpRequest) -> HttpResponse:
    cache.get("is_closed")
    return note(request)


def api_product(request: HttpRequest, pk: int) -> HttpResponse:
    """Look up the client's token, which is a session's key, and then the product."""
    token = request.headers.get("Authorization", "").removeprefix("Bearer ")
    if not Session.objects.filter(pk=token).exists():
        return HttpResponse(status=401)
    return JsonResponse(Product.objects.values().get(pk=pk))


def cached_api_product(request: HttpRequest, pk: int) -> HttpResponse:
    cache.get("is_closed")
    return api_product(request, pk)


@login_required
def checkout(request: HttpRequest, pk: int) -> HttpResponse:
    with transaction.atomic(using=router.db_for_write(Order)):
        product = Product.objects.select_for_update().get(pk=pk)
        order = Order.objects.create(user=request.user)
        for _ in range(3):
            Line.objects.create(order=order, product=product)
        product.stock -= 3
        product.save()
        order.total = order.line_set.count()
        order.save()
    return redirect(f"/orders/{order.pk}")


def totals(request: HttpRequest) -> HttpResponse:
    """Sum up this machine's own copy of the data, so that the benchmark can check it."""
    local = "standby" if "standby" in connections else "default"
    sums = Counter(
        saves=LogEntry.objects.using(local).count(), sessions=Session.objects.using(local).count()
    )
    for alias in [f"shard_{n}" for n in range(settings.SHARDS)] or [local]:
        sums.update(
            orders=Order.objects.using(alias).count(),
            lines=Line.objects.using(alias).count(),
            notes=Note.objects.using(alias).count(),
            **Order.objects.using(alias).aggregate(total=Sum("total", default=0)),
            **Product.objects.using(alias).aggregate(stock=Sum("stock", default=0)),
        )
    return JsonResponse(sums)


@transaction.non_atomic_requests
def health(request: HttpRequest) -> HttpResponse:
    """Answer the proxy's health checks on the sites that don't have raftdjango's middleware."""
    return HttpResponse()


admin.site.register(Product, fields=["name"])

urlpatterns = [
    path("admin/", admin.site.urls),
    path("products/<int:pk>", product),
    path("ordered", ordered),
    path("notes", note),
    path("notes/cached", cached_note),
    path("api/products/<int:pk>", api_product),
    path("api/products/<int:pk>/cached", cached_api_product),
    path("checkout/<int:pk>", checkout),
    path("totals", totals),
    path("raft/health", health),
]
