"""Scripts that read what other nodes have written."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.test import RequestFactory

from raftdjango.consistency import bounded, linearizable, local
from raftdjango.middleware import ReadYourWritesMiddleware
from tests.support.project.models import Item

LEVELS: dict[str, Any] = {
    "linearizable": linearizable,
    "linearizable, soon": lambda: linearizable(timeout_s=2),
    "bounded": lambda: bounded(3600),
    "local": local,
}


def write_value(name: str, value: int) -> None:
    Item.objects.update_or_create(name=name, defaults={"value": value})


def read_value(name: str, level: str, *, block: bool = False) -> int:
    """Read a row's value at a consistency level. Return 0 if the row does not exist."""
    with LEVELS[level]():
        if block:
            with transaction.atomic():
                return sum(Item.objects.filter(name=name).values_list("value", flat=True))
        return sum(Item.objects.filter(name=name).values_list("value", flat=True))


def count_up_writing_down(stop_file: str, name: str, acknowledged_file: str) -> int:
    """Write 1, 2, 3 and so on, and record each acknowledged value in `acknowledged_file`."""
    value = 0
    acknowledged = Path(acknowledged_file)
    while not Path(stop_file).exists():
        value += 1
        write_value(name, value)
        partial = acknowledged.with_suffix(".new")
        partial.write_text(str(value))
        partial.replace(acknowledged)
    return value


def read_after(stop_file: str, name: str, acknowledged_file: str) -> list[list[int]]:
    """Repeat a linearizable read. Return (last acknowledged value, value read) pairs."""
    seen = []
    acknowledged = Path(acknowledged_file)
    while not Path(stop_file).exists():
        before = int(acknowledged.read_text()) if acknowledged.exists() else 0
        seen.append([before, read_value(name, "linearizable")])
    return seen


def request(method: str, name: str, token: str) -> list[Any]:
    """Make a request on this machine, and return the status, the body and the position token."""

    def view(request: HttpRequest) -> HttpResponse:
        if request.method == "POST":
            write_value(name, read_value(name, "local") + 1)
        return HttpResponse(str(read_value(name, "local")))

    headers = {"Raft-Position": token} if token else {}
    made = getattr(RequestFactory(), method.lower())("/", headers=headers)
    response = ReadYourWritesMiddleware(view)(made)
    return [response.status_code, response.content.decode(), response.headers.get("Raft-Position")]
