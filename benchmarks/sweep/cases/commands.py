"""Django's management commands.

The commands that process rows run in the application process, so that the start of a process,
which has cases of its own, does not hide their cost.
"""

from __future__ import annotations

import json

from django.conf import settings
from django.contrib.sessions.models import Session
from django.core.management import call_command
from django.db import connection

from benchmarks.sweep.case import SQLITE, case, timed
from benchmarks.sweep.project.data import (
    add_readings,
    add_tagged_books,
    book_totals,
    insert,
    reading_totals,
)
from benchmarks.sweep.project.models import Author, Tag
from benchmarks.sweep.project.processes import manage, python

COMMAND = "command"
FIXTURE = settings.SWEEP_DIRECTORY / "fixture.json"
FIRST_QUERY = """
import django
django.setup()
from benchmarks.sweep.project.models import Reading
print(Reading.objects.last())
"""


@case(COMMAND, "Start a process and query one of {size} rows", size=1000, baseline=SQLITE)
def start(size: int) -> object:
    add_readings(size)
    with timed():
        return python("-c", FIRST_QUERY)


@case(COMMAND, "`check` in a new process, with {size} rows", size=1000, baseline=SQLITE)
def check(size: int) -> object:
    add_readings(size)
    with timed():
        manage("check")  # The output differs, because the project imports its Celery app late.
    return reading_totals()


@case(COMMAND, "`migrate` with nothing to apply, with {size} rows", size=1000, baseline=SQLITE)
def migrate_nothing(size: int) -> object:
    add_readings(size)
    with timed():
        call_command("migrate", verbosity=0)
    return reading_totals()


@case(COMMAND, "`migrate` that adds an indexed field to {size} rows", size=10_000, baseline=SQLITE)
def migrate(size: int) -> object:
    call_command("migrate", "catalog", "0001", verbosity=0)
    insert("catalog_product", size, name="'Product ' || n")
    with timed():
        call_command("migrate", "catalog", verbosity=0)
    with connection.cursor() as cursor:
        cursor.execute("DELETE FROM catalog_product WHERE stock = 1")
        return cursor.rowcount


@case(COMMAND, "`dumpdata` of {size} objects with tags", size=200, baseline=SQLITE)
def dumpdata(size: int) -> object:
    add_tagged_books(size)
    with timed():
        call_command("dumpdata", "sweep", output=FIXTURE, verbosity=0)
    return json.loads(FIXTURE.read_text())


@case(COMMAND, "`loaddata` of {size} objects with tags", size=50, baseline=SQLITE)
def loaddata(size: int) -> object:
    add_tagged_books(size)
    call_command("dumpdata", "sweep", output=FIXTURE, verbosity=0)
    Author.objects.all().delete()
    Tag.objects.all().delete()
    with timed():
        call_command("loaddata", FIXTURE, verbosity=0)
    return book_totals()


@case(COMMAND, "`flush` of {size} rows", size=10_000, baseline=SQLITE)
def flush(size: int) -> object:
    add_readings(size)
    with timed():
        call_command("flush", interactive=False, verbosity=0)
    return reading_totals()


@case(COMMAND, "`clearsessions` of {size} sessions", size=5000, baseline=SQLITE)
def clearsessions(size: int) -> object:
    Session.objects.all().delete()
    insert(
        Session._meta.db_table,
        size,
        session_key="'key-' || n",
        session_data=f"'{'x' * 200}'",
        expire_date="'2020-01-01 00:00:00'",
    )
    with timed():
        call_command("clearsessions")
    return Session.objects.count()
