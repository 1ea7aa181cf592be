"""Views and an admin site that select the tenant from the `Tenant` header."""

from django.contrib import admin
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.urls import path

from raftdjango.shards import ShardMiddleware, all_shards, current_shard
from tests.raftdjango.shards.site.shop.models import Line, Order


class TenantMiddleware(ShardMiddleware):
    def get_key(self, request: HttpRequest) -> str | None:
        return request.headers.get("Tenant")


async def order(request: HttpRequest) -> HttpResponse:
    await Order.objects.acreate(tenant=request.headers.get("Tenant", ""))
    return HttpResponse(current_shard())


def everywhere(request: HttpRequest) -> HttpResponse:
    orders = [Order.objects.using(alias) for alias in all_shards()]
    if request.method == "POST":
        for queryset in orders:
            queryset.create(tenant="everywhere")
    return HttpResponse(sum(queryset.filter(tenant="everywhere").count() for queryset in orders))


def failing(request: HttpRequest) -> HttpResponse:
    Order.objects.create(tenant=request.headers["Tenant"])
    raise RuntimeError("The view has failed.")


def failing_atomically(request: HttpRequest) -> HttpResponse:
    with transaction.atomic(using=current_shard()):
        return failing(request)


class LineInline(admin.TabularInline):
    model = Line


admin.site.register(Order, inlines=[LineInline])

urlpatterns = [
    path("admin/", admin.site.urls),
    path("order", order),
    path("everywhere", everywhere),
    path("failing", failing),
    path("failing-atomically", failing_atomically),
]
