import platform

import django
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.db import connection
from django.db.migrations.recorder import MigrationRecorder
from django.db.models import Max
from django.http import HttpResponse, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.csrf import csrf_exempt

from . import tasks
from .models import Heartbeat, Order
from .release import UNITS_PER_EURO, VERSION


def home(request):
    return HttpResponse(f"{Order.objects.count()} orders")


def about(request):
    with connection.cursor() as cursor:
        columns = connection.introspection.get_table_description(cursor, Order._meta.db_table)
    applied = MigrationRecorder(connection).applied_migrations()
    return JsonResponse(
        {
            "version": VERSION,
            "python": platform.python_version(),
            "django": django.__version__,
            "columns": sorted(column.name for column in columns),
            "migrations": sorted(name for app, name in applied if app == "orders"),
        }
    )


def heartbeat_list(request):
    latest = Heartbeat.objects.values("source", "machine", "version").annotate(last=Max("id"))
    corrupt = Heartbeat.objects.exclude(one_euro=UNITS_PER_EURO).values()
    return JsonResponse({"latest": list(latest), "corrupt": list(corrupt)})


def describe(order):
    return {
        "price": order.price / UNITS_PER_EURO,
        "paid": order.paid / UNITS_PER_EURO,
        "text": order.comment,
    }


@csrf_exempt
def order_list(request):
    if request.method == "GET":
        return JsonResponse({order.key: describe(order) for order in Order.objects.all()})
    key = request.POST["key"]
    euros = int(request.POST["euros"])
    # Unlike set(), add() raises an error if the cache's database is unavailable.
    cache.add(key, 1)
    if key.startswith("0"):
        default_storage.save(key, ContentFile(key.encode()))
    Order.objects.create(key=key, price=euros * UNITS_PER_EURO, comment=key)
    task = getattr(tasks, request.POST["task"])
    task.delay(key, euros)
    return HttpResponse(status=201)


def order_detail(request, key):
    return JsonResponse(describe(get_object_or_404(Order, key=key)))


def upload_list(request):
    return JsonResponse({"names": default_storage.listdir("")[1]})
