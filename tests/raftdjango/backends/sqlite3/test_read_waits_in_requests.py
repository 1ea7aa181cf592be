"""A request sees the writes that precede it, or else gets status 503."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from contextlib import contextmanager
from functools import partial
from io import BytesIO
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import connections, transaction
from django.http import FileResponse, HttpResponse, StreamingHttpResponse
from django.test import AsyncClient, Client, RequestFactory
from django.test.client import AsyncClientHandler
from django.urls import re_path

from raftdjango.backends.node_client import waits, work
from raftdjango.consistency import at_least, bounded, linearizable, local
from raftdjango.formats.system_tables.cache import CACHE_TABLES
from raftdjango.middleware import ClusterErrorMiddleware
from raftdjango.middleware.maintenance_page import MAINTENANCE_PAGE
from raftdjango.storage import ReplicatedStorage
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE
from raftdjango.transaction import transaction_mode, yield_lock
from raftdjango.transaction.positions import current_positions
from tests.support.backend.consistency_support import balance, clock, node
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account
from tests.support.flushing import drop_tables
from tests.support.waiting import TIMEOUT_S

__all__ = ["clock", "node"]
pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])

COOKIES = "raftdjango.middleware.ReadYourWritesMiddleware"
CLICK = {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Dest": "document"}
_views = []
urlpatterns = [re_path("", lambda request: _views[-1]())]


@pytest.fixture(autouse=True)
def _site(settings):
    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = []
    yield
    _views.clear()


def respond(view, method="GET", path="/", headers=None):
    _views.append(view)
    return Client(raise_request_exception=False).generic(method, path, headers=headers)


def serve(function, *args, **kwargs):
    """Call a function in the view of a request, and return its result."""
    results = []
    response = respond(lambda: HttpResponse(results.append(function())), *args, **kwargs)
    if response.exc_info:
        raise response.exc_info[1]
    return results[0]


def deferred(read):
    def run():
        with transaction_mode("DEFERRED"), transaction.atomic():
            return read()

    return run


def after_a_direct_query():
    current_positions(["default"])  # This query makes SQLite take the transaction's snapshot.
    return balance()


# -- Which reads wait ------------------------------------------------------------------------------

READS = {
    "query": balance,
    "raw SQL": lambda: raw("SELECT balance FROM backend_account")[0][0],
    "iterator": lambda: next(Account.objects.iterator()).balance,
    "transaction": deferred(balance),
    "savepoint": deferred(transaction.atomic()(balance)),
    "iterator in a transaction": deferred(lambda: next(Account.objects.iterator()).balance),
    "skip_locked": deferred(lambda: Account.objects.select_for_update(skip_locked=True)[0].balance),
    "snapshot taken before": deferred(after_a_direct_query),
}


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("read", READS.values(), ids=READS)
def test_the_first_read_waits_and_later_reads_do_not(node, read, method):
    assert serve(lambda: [read(), read(), balance()], method) == [7, 7, 7]
    assert len(node.asked) == 1
    node.behind(lambda: Account.objects.update(balance=8))
    assert serve(read, method) == 8


def test_the_wait_comes_with_the_first_read_of_each_database(node):
    assert serve(lambda: Account.objects.using("other").count()) == 0
    assert serve(deferred(lambda: None)) is None
    assert node.asked == []


def test_a_request_waits_only_once_however_long_it_renders(node, clock):
    assert serve(lambda: [balance(), clock.compute(5), balance()]) == [7, None, 7]
    assert len(node.asked) == 1


def test_a_request_sees_the_write_that_it_has_caused_on_another_machine(node, clock):
    def call_own_api():
        node.behind(lambda: Account.objects.update(balance=8))
        clock.sleep(0.005)

    assert serve(lambda: [balance(), call_own_api(), balance()]) == [7, None, 8]


@pytest.mark.parametrize("keep_lock", [False, True])
def test_a_transaction_waits_only_before_its_first_query(node, settings, keep_lock):
    settings.RAFTDJANGO = {"KEEP_LOCK": keep_lock}

    def view():
        with transaction.atomic():
            first = balance()
            yield_lock()
            node.behind(lambda: Account.objects.update(name="eva"))
            assert balance() == first, "the transaction keeps its snapshot"
        return first

    assert serve(view, "POST") == 7
    assert len(node.asked) == 1


def test_a_read_after_the_requests_own_commit_does_not_wait(node):
    def view():
        Account.objects.create(name="eva")
        return Account.objects.count()

    assert serve(view, "POST") == 2
    assert node.asked == []


def test_a_request_shares_only_a_wait_that_began_after_it(node):
    def view():
        elsewhere(linearizable()(balance))
        return balance()

    assert serve(view) == 0, "the fixture delays only this connection"
    assert node.asked == []
    assert serve(balance) == 7


@pytest.mark.parametrize("level", [local(), bounded(60), at_least(1, "default")])
def test_an_explicit_level_wins(node, level):
    assert serve(lambda: [level(balance)(), balance()]) == [0, 7]


@pytest.mark.parametrize("setting", ["local", "bounded:60"])
def test_another_default_level_replaces_the_wait(node, settings, setting):
    settings.RAFTDJANGO = {"DEFAULT_CONSISTENCY": setting}
    assert serve(balance, "PATCH") == 0


def test_a_click_within_the_site_waits(node, settings):
    settings.MIDDLEWARE = [COOKIES]
    assert serve(balance, headers=CLICK) == 7


def test_admission_counts_the_wait(node):
    awaited = []

    class Observer(waits.WaitObserver):
        @contextmanager
        def waiting(self, alias):
            yield
            awaited.append((alias, len(node.asked)))

    token = waits.current_observer.set(Observer())
    try:
        serve(balance)
    finally:
        waits.current_observer.reset(token)
    assert awaited == [("default", 1)]


# -- ASGI and streaming ----------------------------------------------------------------------------


def test_an_asgi_request_waits(node):
    _views.append(lambda: HttpResponse(str(balance())))
    assert async_to_sync(AsyncClient().get)("/").content == b"7"


def test_a_streaming_body_belongs_to_its_request(node):
    response = respond(lambda: StreamingHttpResponse(str(balance()) for _ in range(2)))
    assert work.current() is None, "the server's code between the chunks does not"
    assert response.getvalue() == b"77"
    assert len(node.asked) == 1


def test_a_streaming_body_waits_again_after_a_pause(node, clock):
    response = respond(lambda: StreamingHttpResponse(str(balance()) for _ in range(2)))
    assert next(response.streaming_content) == b"7"
    node.behind(lambda: Account.objects.update(balance=8))
    clock.sleep(0.1)
    assert next(response.streaming_content) == b"8"


def test_an_asynchronous_body_belongs_to_its_request(node):
    async def body():
        yield str(await sync_to_async(balance)())

    async def fetch():
        return [chunk async for chunk in await AsyncClient().get("/")]

    _views.append(lambda: StreamingHttpResponse(body()))
    assert async_to_sync(fetch)() == [b"7"]


def test_a_file_response_keeps_its_file():
    file = BytesIO(b"content")
    _views.append(lambda: FileResponse(file))
    handler = Client().handler
    handler.load_middleware()
    assert handler.get_response(RequestFactory().get("/")).file_to_stream is file


def test_a_view_that_outlives_its_visitor_still_waits(node):
    has_started = threading.Event()
    has_left = threading.Event()
    balances = []

    def view():
        has_started.set()
        has_left.wait(TIMEOUT_S)
        balances.append(balance())
        return HttpResponse()

    async def leave_early():
        handler = AsyncClientHandler()
        handler.load_middleware(is_async=True)
        task = asyncio.create_task(handler.get_response_async(RequestFactory().patch("/")))
        await asyncio.to_thread(has_started.wait, TIMEOUT_S)
        task.cancel()
        await asyncio.wait([task])
        has_left.set()

    _views.append(view)
    async_to_sync(leave_early)()
    assert balances == [7]


@pytest.mark.parametrize("method", ["GET", "PATCH"])
@pytest.mark.parametrize("stage", ["view", "stream"])
def test_a_task_that_outlives_an_abandoned_request_keeps_waiting(node, stage, method):
    contexts = []

    def start_task_and_lose_visitor():
        balance()
        contexts.append(contextvars.copy_context())
        raise asyncio.CancelledError

    async def events():
        yield await sync_to_async(start_task_and_lose_visitor)()

    async def visit():
        with pytest.raises(asyncio.CancelledError):
            await anext(aiter(await AsyncClient().generic(method, "/")))

    is_stream = stage == "stream"
    _views.append(
        partial(StreamingHttpResponse, events()) if is_stream else start_task_and_lose_visitor
    )
    async_to_sync(visit)()
    node.behind(lambda: Account.objects.update(balance=8))
    assert contexts[0].run(balance) == 8


# -- A failed wait ---------------------------------------------------------------------------------


def read_in_middleware(get_response):
    return lambda request: (balance(), get_response(request))[1]


class BrandedErrorMiddleware(ClusterErrorMiddleware):
    def unavailable(self, request, error):
        return HttpResponse("Back soon", status=503)


ERRORS = "raftdjango.middleware.ClusterErrorMiddleware"
READER = f"{__name__}.read_in_middleware"


@pytest.mark.parametrize("middleware", [[], [ERRORS], [READER], [ERRORS, READER], [READER, ERRORS]])
@pytest.mark.parametrize("debug", [False, True])
def test_a_visitor_gets_the_maintenance_page_in_every_setup(node, settings, middleware, debug):
    settings.MIDDLEWARE = middleware
    settings.DEBUG = debug
    node.down = True
    response = respond(lambda: HttpResponse(balance()), headers=CLICK)
    assert (response.status_code, response.content.decode()) == (503, MAINTENANCE_PAGE)
    assert response["Cache-Control"] == "no-store"
    assert response["Retry-After"]


def test_an_asgi_request_gets_status_503(node):
    node.down = True
    _views.append(lambda: HttpResponse(balance()))
    assert async_to_sync(AsyncClient(raise_request_exception=False).get)("/").status_code == 503


def test_the_projects_own_response_covers_the_failures_of_middleware(node, settings):
    settings.MIDDLEWARE = [f"{__name__}.BrandedErrorMiddleware", READER]
    node.down = True
    assert respond(HttpResponse).content == b"Back soon"


def test_a_failed_read_after_a_commit_does_not_invite_a_retry(node, clock):
    def view():
        Account.objects.create(name="eva")
        node.down = True
        clock.sleep(1)
        return HttpResponse(balance())

    response = respond(view, "POST", headers={"Accept": "application/json"})
    assert (response.status_code, response.json()["code"]) == (503, "partly_saved")
    assert "Retry-After" not in response


def test_an_error_page_that_needs_the_database_is_replaced(node):
    node.down = True
    template = mock.Mock(render=lambda context: balance())
    with mock.patch("django.template.loader.get_template", return_value=template):
        assert respond(lambda: HttpResponse(balance())).content.decode() == MAINTENANCE_PAGE


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_a_local_view_stays_up(node, monkeypatch, atomic_requests):
    monkeypatch.setitem(connections.settings["default"], "ATOMIC_REQUESTS", atomic_requests)
    node.down = True
    assert serve(local()(balance)) == 0


# -- The cache and the uploads ---------------------------------------------------------------------


@pytest.fixture
def _drop_tables():
    yield
    drop_tables(*CACHE_TABLES, FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE, "django_cache")


@pytest.fixture(
    params=[
        {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "default"},
        {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "django_cache"},
    ],
    ids=["ReplicatedCache", "DatabaseCache"],
)
def _cache(request, settings, _drop_tables):
    settings.CACHES = {"default": request.param}
    call_command("createcachetable")
    cache.set("code", "old")


@pytest.mark.usefixtures("_cache")
@pytest.mark.parametrize("wrap", [lambda read: read, deferred], ids=["autocommit", "transaction"])
def test_a_cache_read_waits(node, wrap):
    def view():
        current_positions(["default"])
        return cache.get("code"), balance()

    node.behind(lambda: cache.set("code", "new"))
    assert serve(wrap(view)) == ("new", 7)
    assert len(node.asked) == 1


@pytest.mark.usefixtures("_drop_tables")
def test_reading_an_upload_waits(node):
    storage = ReplicatedStorage(database="default", allow_overwrite=True)
    storage.save("report.txt", ContentFile(b"old"))
    node.behind(lambda: storage.save("report.txt", ContentFile(b"new")))
    assert serve(lambda: storage.open("report.txt").read()) == b"new"
