"""Models with every kind of key and of inheritance, whose tables exist only while a test runs."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager

from django.apps.registry import Apps
from django.db import connection, connections, models

from raftdjango.backends.sqlite3.replication import replication_of

APPS = Apps(["tests.support.backend"])


class Base(models.Model):
    class Meta:
        abstract = True
        apps = APPS
        app_label = "backend"


class Ticket(Base):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)


class Seat(Base):
    pk = models.CompositePrimaryKey("ticket_id", "day")
    ticket = models.ForeignKey(Ticket, on_delete=models.CASCADE)
    day = models.DateField()


class Venue(Base):
    name = models.TextField()


class Brand(Base):
    brand_id = models.AutoField(primary_key=True)
    label = models.TextField()


class Shop(Venue, Brand):
    class Meta(Base.Meta):
        pass


class Bakery(Shop):
    ovens = models.IntegerField(default=1)

    class Meta(Base.Meta):
        pass


class OldBakery(Bakery):
    class Meta(Base.Meta):
        proxy = True


@contextmanager
def tables() -> Iterator[None]:
    made = (Ticket, Seat, Venue, Brand, Shop, Bakery)
    with connection.schema_editor() as editor:
        for model in made:
            editor.create_model(model)
    try:
        yield
    finally:
        with connection.schema_editor() as editor:
            for model in reversed(made):
                editor.delete_model(model)


def end_subscriptions(alias: str = "default") -> None:
    """Remove all subscriptions and their events from a test database."""
    cluster = replication_of(connections[alias]).client.cluster  # type: ignore[attr-defined]
    for table in ("raftdjango_subscription", "raftdjango_event"):
        cluster.connection.execute(f"DROP TABLE IF EXISTS {table}")
    cluster.notify_connections()
