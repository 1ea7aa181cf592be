"""Views that run each request in a transaction on each of three databases.

`ATOMIC_REQUESTS` commits the transactions in the order of `DATABASES`: default, ledger, plain.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

from django.db import connections, transaction
from django.db.models import F
from django.http import HttpRequest, HttpResponse, JsonResponse
from django.urls import path

from tests.support.waiting import wait_until
from tests.system.cluster.several.models import Entry, Order, Visit

hooks: list[str] = []
runs: list[str] = []


def write(name: str) -> None:
    """Write to all three databases, and register an `on_commit()` hook for each."""
    Visit.objects.create(name=name)
    write_replicated(name)
    for alias in ("plain", "ledger", "default"):
        transaction.on_commit(partial(hooks.append, alias), using=alias)


def write_replicated(name: str) -> None:
    for model in (Order, Entry):
        model.objects.get_or_create(name=name)
        model.objects.filter(name=name).update(changes=F("changes") + 1)


def add(request: HttpRequest, name: str) -> HttpResponse:
    runs.append(name)
    write(name)
    return HttpResponse(name)


def pair(request: HttpRequest, name: str) -> HttpResponse:
    """Write only to replicated databases. The plain database's lock would serialize requests."""
    runs.append(name)
    write_replicated(name)
    return HttpResponse(name)


def show(request: HttpRequest, name: str) -> HttpResponse:
    return JsonResponse(
        [model.objects.filter(name=name).count() for model in (Order, Entry)], safe=False
    )


def wait(request: HttpRequest) -> None:
    """Pause until the test creates the file `go_on`. A retried request does not pause again."""
    started = Path(request.GET["started"])
    go_on = Path(request.GET["go_on"])
    if not started.exists():
        started.touch()
        wait_until(go_on.exists, "the test to let it go on")


def held(request: HttpRequest, name: str) -> HttpResponse:
    """Pause after writing to all databases, before any transaction commits."""
    runs.append(name)
    write(name)
    for alias in request.GET.getlist("lose"):
        connections[alias].replication.transaction.yield_lock()  # As at the time limit.
    wait(request)
    return HttpResponse(name)


def between(request: HttpRequest, name: str) -> HttpResponse:
    """Pause after the first transaction has committed, before the others commit."""
    runs.append(name)
    write(name)
    transaction.on_commit(partial(wait, request), using="default")
    return HttpResponse(name)


views: list[Callable[..., HttpResponse]] = [add, pair, show, held, between]
urlpatterns = [path(f"{view.__name__}/<str:name>", view) for view in views]
