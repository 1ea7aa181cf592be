"""A module of tasks that queries the database while a worker imports it."""

from __future__ import annotations

from pathlib import Path

from celery import shared_task

from tests.support.project.models import Item
from tests.support.shop.notes import note
from tests.support.waiting import wait_until

ITEM_COUNT = Item.objects.count()


@shared_task(acks_late=False)
def email_and_read(name: str, file: str) -> None:
    """Cause a side effect, and read once the file exists."""
    note("email", name=name)
    wait_until(Path(file).exists, "the outage")
    note("read", name=name, count=Item.objects.count())
