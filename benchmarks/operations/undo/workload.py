"""The site's URLs, and the scripts that run in its application processes."""

from __future__ import annotations

import random
import time
from collections.abc import Callable

from django.contrib import admin
from django.contrib.auth.models import User
from django.db import connection, transaction
from django.db.models import F
from django.test import Client
from django.urls import path
from django.utils import timezone

from benchmarks.project.models import Entry, Item
from raftdjango.backends.node_client.origins import originating
from raftdjango.formats.entries.origins import OriginKind

MISTAKEN_ROWS = 64

admin.site.register([Item, Entry])
urlpatterns = [path("admin/", admin.site.urls)]


def make_mistake() -> None:
    """Change the first items and add an entry for each, in one request."""
    user = User.objects.create_superuser("admin")
    with originating(OriginKind.REQUEST, "POST items/close/", str(user.pk)):
        for item in Item.objects.order_by("pk")[:MISTAKEN_ROWS]:
            item.active = False
            item.save()
            Entry.objects.create(key=f"closed {item.pk}")


def _create(key: int) -> None:
    Item.objects.create(owner=key, name="new", price=1, created=timezone.now())


def _save(key: int) -> None:
    item = Item.objects.get(pk=key)
    item.count += 1
    item.save()


@transaction.atomic
def _order(key: int) -> None:
    Item.objects.filter(pk=key).update(count=F("count") + 1)
    Entry.objects.create(key=f"{random.getrandbits(64):x}", number=key)


REQUESTS: dict[str, list[Callable[[int], None]]] = {
    "POST items/add/": [_create],
    "POST items/<int:pk>/": [_save],
    "POST items/<int:pk>/order/": [_order, _save],
}


def serve(commits: int, items: int) -> None:
    """Make this many commits, none of which touches a row of the mistake."""
    while commits > 0:
        name, steps = random.choice(list(REQUESTS.items()))
        with originating(OriginKind.REQUEST, name, str(random.randint(2, 1000))):
            for step in steps[:commits]:
                step(random.randint(MISTAKEN_ROWS + 1, items))
        commits -= len(steps)


def create_tables(count: int) -> None:
    """Create each table in a commit of its own, as that many migrations would."""
    with originating(OriginKind.PROCESS, "migrate"), connection.cursor() as cursor:
        for number in range(count):
            cursor.execute(f"CREATE TABLE extra_{number} (id integer PRIMARY KEY, name text)")


def load_history_page() -> tuple[float, float]:
    """Load the admin's list by size, and return the duration and the CPU time in seconds."""
    client = Client()
    client.force_login(User.objects.get(username="admin"))
    began, cpu_began = time.monotonic(), time.process_time()
    response = client.get("/admin/raftdjango/history/", {"order": "size"})
    assert b"POST items/close/" in response.content, response.content
    return time.monotonic() - began, time.process_time() - cpu_began
