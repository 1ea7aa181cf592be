"""A site that has room for a lock holder, two waiting views and two queued writes."""

import math
from pathlib import Path

from django.apps import apps
from django.contrib import admin
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from raftdjango.backends.node_client.waits import current_observer
from raftdjango.middleware.admission import gate, lanes
from tests.support.waiting import wait_until

lanes.WAITING_WRITES_MAX = 2
lanes.STALLED_WRITES_MAX = 2
gate.WRITE_SHARE = 5 / gate.REQUESTS_MAX
lanes.ESTIMATED_WAIT_S_MAX = 900

wsgi = get_wsgi_application()
asgi = get_asgi_application()
Item = apps.get_model("project", "Item")


@transaction.atomic
def buy(request, name):
    Path(f"{name}.started").touch()
    Item.objects.create(name=f"{Path.cwd().name} {name}")
    Path(f"{name}.locked").touch()
    wait_until(Path("resume").exists, "the test", timeout_s=900)
    return HttpResponse()


def count(request):
    return HttpResponse(Item.objects.filter(name__startswith=Path.cwd().name).count())


async def async_writes(request):
    return HttpResponse(current_observer.get().gate.write_count)


def report_overload(request):
    """Act as if the raftnode had reported a long queue to a buyer."""
    lane = current_observer.get().gate._page_lane(lanes.Kind.WRITE, "/buy/any")
    lane.record_expected_wait(math.inf, now=math.inf)
    return HttpResponse()


urlpatterns = [
    path("async-writes", async_writes),
    path("admin/", admin.site.urls),
    path("buy/<name>", buy),
    path("count", count),
    path("overload", report_overload),
    path("writes", lambda request: HttpResponse(current_observer.get().gate.write_count)),
]
