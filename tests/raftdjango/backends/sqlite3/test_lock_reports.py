"""Application processes report which code requested the write lock, and why a transaction lost it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

import pytest
from asgiref.sync import async_to_sync
from celery import Celery
from django.core.management import BaseCommand, call_command
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client
from django.urls import ResolverMatch, path, re_path
from django.views import View

from raftdjango.backends.node_client import callers
from raftdjango.backends.sqlite3 import modes, write_lock
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.node.status.activity.meter import LOCK_EVENT_NAMES
from raftdjango.testing.cluster import InProcessClient
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import (
    balance,
    beside,
    change_elsewhere,
    create,
    kept_open,
    names,
    overtaken,
)
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Tag
from tests.support.backend.yielding import age_hold, slow_to_yield
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.wire.application_pb2 import LockEvent

with_database = pytest.mark.django_db(transaction=True)


def view(request: HttpRequest, **kwargs: Any) -> HttpResponse:
    return HttpResponse(callers.current())


class Page(View):
    def get(self, request: HttpRequest, **kwargs: Any) -> HttpResponse:
        return view(request)


def early(get_response: Any) -> Any:
    return view


urlpatterns = [path("reset/<token>/", view), re_path(r"^page/(?P<token>\w+)/$", Page.as_view())]


@pytest.mark.urls(__name__)
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("method", "url", "name"),
    [
        ("POST", "/reset/s3cret/?key=s3cret", "view POST /reset/<token>/"),
        ("S3CRET", "/reset/s3cret/", "view OTHER /reset/<token>/"),
        ("GET", "/page/s3cret/", f"view GET {__name__}.Page"),
    ],
)
def test_view_name_contains_no_client_data(is_async, method, url, name):
    async def ask() -> Any:
        return await AsyncClient().generic(method, url)

    before = callers.current()
    response = async_to_sync(ask)() if is_async else Client().generic(method, url)
    assert response.content.decode() == name
    assert callers.current() == before == f"program {callers.program()}"


def test_a_request_without_a_view_is_not_named_by_its_path(settings):
    settings.MIDDLEWARE = [f"{__name__}.early"]
    assert Client().get("/s3cret/").content == b"middleware outside of any view"


def test_a_view_without_a_route_has_its_dotted_name(rf):
    request = rf.get("/s3cret/")
    request.resolver_match = ResolverMatch(view, (), {})
    outer = callers.current_caller.set(request)
    try:
        assert callers.current() == f"view GET {__name__}.view"
    finally:
        callers.current_caller.reset(outer)


def test_a_command_is_named_without_its_arguments():
    class Command(BaseCommand):
        __module__ = "shop.management.commands.set_password"
        requires_system_checks = ()

        def handle(self, *args: Any, **options: Any) -> None:
            seen.append(callers.current())

        def add_arguments(self, parser: Any) -> None:
            parser.add_argument("password")

    seen: list[str] = []
    call_command(Command(), "s3cret")
    assert seen == ["command set_password"]
    assert callers.current().startswith("program")


def mail(address: str) -> str:
    return callers.current()


def test_a_task_of_celery_is_named_without_its_arguments():
    app = Celery(set_as_current=False, fixups=[])
    task = app.task(name="shop.mail", shared=False)(mail)
    assert task.apply(["s3cret"]).get() == "task shop.mail"
    assert callers.current().startswith("program")


def test_a_task_of_django_is_named_without_its_arguments():
    with suppress(ImportError):  # Django added tasks in 6.0, and CI also runs an older version.
        from django.tasks import task

        assert task(mail).enqueue("s3cret").return_value == f"task {__name__}.mail"
    assert callers.current().startswith("program")


class Notes(list["LockEvent"]):
    @property
    def events(self) -> list[str]:
        """The events of the test's own thread."""
        return [
            LOCK_EVENT_NAMES[note.event]
            for note in self
            if note.event and note.caller == "the test"
        ]


@pytest.fixture
def notes(monkeypatch: pytest.MonkeyPatch) -> Iterator[Notes]:
    create("ada")
    noted = Notes()
    monkeypatch.setattr(InProcessClient, "queue_lock_event", lambda _, note: noted.append(note))
    outer = callers.current_caller.set("the test")
    yield noted
    callers.current_caller.reset(outer)


@with_database
def test_ordinary_transaction_reports_no_event(notes):
    with transaction.atomic():
        create("bob")
    with transaction.atomic():
        names()
    assert notes.events == []


@with_database
def test_idle_holder_reports_lost_idle(notes):
    with transaction_mode("IMMEDIATE", timeout=0.1), transaction.atomic():
        create("bob")
        elsewhere(lambda: create("carl"))
    assert notes.events[0] == "lost_idle"
    assert sum(note.idle_ms for note in notes if note.caller == "the test") > 0


@with_database
def test_busy_holder_reports_lost_busy(notes):
    with transaction.atomic():
        create("bob")
        age_hold(60)
        with beside(lambda: Tag.objects.create(slug="x")) as other:
            wait_until(lambda: names() and other.done(), "the other write")
    assert notes.events[0] == "lost_busy"


@with_database
def test_lock_lost_during_the_proposal_reports_lost_outage(notes):
    with overtaken(lambda: Tag.objects.create(slug="x")), transaction.atomic():
        create("bob")
    assert notes.events == ["lost_outage"]


@with_database
@pytest.mark.parametrize(
    ("mode", "events"),
    [
        ("DEFERRED", ["conflict_deferred"]),
        (None, ["lost_waiting", "conflict_no_mode"]),
        ("IMMEDIATE", ["lost_waiting", "conflict_immediate"]),
    ],
)
def test_conflict_is_reported_with_its_transaction_mode(notes, mode, events):
    with modes.override(modes.Mode(mode), None), pytest.raises(TransactionConflict):
        with transaction.atomic():
            change_elsewhere(balance=balance() + 1)
            create("bob")
    assert notes.events == events


@with_database
@slow_to_yield()
def test_waiter_that_times_out_reports_gave_up(notes, monkeypatch):
    monkeypatch.setattr(write_lock, "ACQUIRE_TIMEOUT_S", 0)
    monkeypatch.setattr(connection.replication.transaction.lock, "timeout_s", 0.1)
    with kept_open(names), transaction_mode("DEFERRED"), pytest.raises(ClusterUnavailable):
        with transaction.atomic():
            create("bob")
    assert notes.events == ["gave_up"]
