"""Large orders, and every kind of reader that the manual recommends, in threads of one process.

Each reader checks what stock SQLite would guarantee it, such as a snapshot that never changes.
"""

import itertools
import os
import random
import threading
import time
import traceback

from django.db import DatabaseError, connections, transaction
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.project.models import Account, Item, Note, Tag

ORDER_BYTES = 150_000
SLOTS = 5
"""Orders overwrite this many large rows, so the database itself stays small."""
TAGS = 5000

_stopping = threading.Event()
_threads: list[threading.Thread] = []
_errors: list[str] = []
_order_numbers = itertools.count()


def create_rows():
    owner = Account.objects.create(name="owner")
    Note.objects.bulk_create(Note(pk=slot + 1, account=owner) for slot in range(SLOTS))
    Account.objects.bulk_create(Account(name=f"job {number}") for number in range(200))
    Account.objects.bulk_create(Account(name=f"buyer {number}") for number in range(20))
    Tag.objects.bulk_create(Tag(name=f"tag {number}") for number in range(TAGS))


def order(prefix, count):
    """Place orders until one fails. Return the names, the longest duration and any error."""
    names = []
    longest_s = 0.0
    for _ in range(count):
        name = f"{prefix} {next(_order_numbers)}"
        text = random.randbytes(ORDER_BYTES // 2).hex()
        started_at = time.monotonic()
        try:
            with transaction.atomic():
                item = Item.objects.create(name=name)
                Note.objects.filter(pk=item.pk % SLOTS + 1).update(text=text)
        except DatabaseError as error:
            return names, longest_s, str(error)
        longest_s = max(longest_s, time.monotonic() - started_at)
        names.append(name)
    return names, longest_s, None


def process_id():
    return os.getpid()


def order_names():
    return list(Item.objects.values_list("name", flat=True))


def read_twice(seconds, using="default"):
    count = Item.objects.using(using).count()
    _stopping.wait(seconds)
    assert Item.objects.using(using).count() == count


def view(request):
    read_twice(float(request.GET["seconds"]))
    return HttpResponse()


urlpatterns = [path("page/", view), path("slow-page/", view)]


def page(number, seconds):
    url = "/slow-page/" if seconds > 1 else "/page/"
    assert Client().get(url, {"seconds": seconds}).status_code == 200


def report(number, seconds):
    with transaction.atomic(using="reports"):
        read_twice(seconds, using="reports")


def deferred_report(number, seconds):
    with transaction_mode("DEFERRED"), transaction.atomic():
        read_twice(seconds)


def job(number, seconds):
    """The manual's job queue. Odd workers also run queries during their jobs."""
    with transaction.atomic():
        jobs = Account.objects.filter(name__startswith="job", balance=0)
        claimed = jobs.select_for_update(skip_locked=True).first()
        yield_lock()
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and not _stopping.wait(0.05):
            if number % 2:
                assert Account.objects.get(pk=claimed.pk).balance == 0
        claimed.balance = 1
        claimed.save()


def payment(number, seconds):
    """The manual's example of a replay, which locks no row."""
    with transaction.atomic():
        buyer = Account.objects.get(name=f"buyer {number}")
        yield_lock()
        _stopping.wait(seconds)
        buyer.balance += 1
        buyer.save()


def iterator(number, seconds):
    """A loop that pauses in its first chunk, and sometimes saves a row."""
    keys = []
    for tag in Tag.objects.order_by("pk").iterator(chunk_size=100):
        keys.append(tag.pk)
        if tag.pk == 1:
            _stopping.wait(seconds)
        if tag.pk % 1000 == 0:
            tag.save()
    assert keys == list(range(1, TAGS + 1))


def start_readers(kind, count, seconds):
    """Start readers that always overlap, because they begin at different times."""

    def repeat(number):
        try:
            _stopping.wait(min(seconds, 2) * number / count)
            while not _stopping.is_set():
                globals()[kind](number, seconds)
        except Exception:
            _errors.append(traceback.format_exc())
        finally:
            connections.close_all()

    for number in range(count):
        _threads.append(threading.Thread(target=repeat, args=[number], daemon=True))
        _threads[-1].start()


def stop_readers():
    """Let the readers finish, and return their errors."""
    _stopping.set()
    while _threads:
        _threads.pop().join()
    _stopping.clear()
    return _errors
