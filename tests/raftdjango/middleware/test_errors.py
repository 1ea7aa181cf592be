"""If the cluster cannot commit a request's writes, the response gives accurate advice."""

import pytest
from asgiref.sync import async_to_sync
from django.contrib.sessions.backends.db import SessionStore
from django.contrib.sessions.middleware import SessionMiddleware
from django.db import transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from raftdjango.exceptions import TransactionTooLarge
from raftdjango.locks import lock
from raftdjango.models import LockPlace
from raftdjango.testing.faults import conflict, constraint_conflict, inject, unavailable, uncertain
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Tag

JSON = {"Accept": "application/json"}
INTERRUPTED = (503, "interrupted", None)


def view(request):
    request.META["action"](request)
    return HttpResponse("page")


def read_session(request):
    return HttpResponse(str(request.session["cart"]))


urlpatterns = [path("", view), path("read/", read_session)]


@pytest.fixture(autouse=True)
def site(settings, transactional_db):
    settings.ROOT_URLCONF = __name__
    settings.SESSION_SAVE_EVERY_REQUEST = True
    settings.MIDDLEWARE = [
        "raftdjango.middleware.ClusterErrorMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
    ]


@pytest.fixture
def visitor(client):
    session = SessionStore()
    session["cart"] = ["apple"]
    session.save()
    client.cookies["sessionid"] = session.session_key
    return client


def outcome(response):
    return response.status_code, response.json()["code"], response.headers.get("Retry-After")


def write(request):
    with transaction.atomic():
        Tag.objects.create(slug="written")


@pytest.mark.parametrize("fault", [conflict, constraint_conflict])
def test_a_conflict_is_503_and_the_retry_succeeds(client, fault):
    with inject(fault):
        assert outcome(client.get("/", action=write, headers=JSON)) == INTERRUPTED
    assert client.get("/", action=write).status_code == 200
    assert Tag.objects.count() == 1


def test_a_conflict_after_a_commit_does_not_invite_a_retry(client):
    def write_twice(request):
        Tag.objects.create(slug="first")
        with inject(conflict):
            write(request)

    assert outcome(client.get("/", action=write_twice, headers=JSON)) == (503, "partly_saved", None)


def test_retry_middleware_gets_a_conflict_first(client, settings):
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "raftdjango.middleware.RetryMiddleware"]
    with inject(conflict):
        assert client.get("/", action=write).status_code == 200


def test_waiting_for_a_lock_does_not_count_as_saving(client):
    with lock("report"):
        response = client.get("/", action=lock("report", timeout=0.01)(write), headers=JSON)
    assert outcome(response) == (503, "unavailable", "5")


def test_a_lost_lock_does_not_invite_a_retry(client):
    def lose_lock(request):
        with lock("report"):
            elsewhere(lambda: LockPlace.objects.all().delete())
            write(request)

    assert outcome(client.get("/", action=lose_lock, headers=JSON)) == (503, "interrupted", None)


@pytest.mark.django_db(transaction=True, databases="__all__")
def test_a_view_is_not_retried_after_a_locks_block_has_committed_anywhere(client, settings):
    def write_twice(request):
        with lock("report"):
            Tag.objects.using("plain").create(slug="first")
            with inject(conflict):
                write(request)

    settings.MIDDLEWARE = [*settings.MIDDLEWARE, "raftdjango.middleware.RetryMiddleware"]
    assert outcome(client.get("/", action=write_twice, headers=JSON)) == (503, "partly_saved", None)


def test_an_error_that_would_recur_is_500():
    def fail(request):
        raise TransactionTooLarge

    assert Client(raise_request_exception=False).get("/", action=fail).status_code == 500


def test_a_view_that_saves_its_session_gets_503(visitor):
    with inject(unavailable, times=None):
        response = visitor.get("/", action=lambda request: request.session.save(), headers=JSON)
    assert outcome(response) == INTERRUPTED


@pytest.mark.parametrize("fault", [unavailable, uncertain, conflict])
@pytest.mark.parametrize(
    "action",
    [
        lambda request: None,
        lambda request: request.session["cart"],
        lambda request: request.session.update({"cart": ("apple",)}),
    ],
    ids=["unused", "read", "same value"],
)
def test_an_unchanged_session_does_not_fail_the_page(visitor, action, fault):
    with inject(fault, times=None):
        response = visitor.get("/", action=action)
    assert (response.status_code, response.content) == (200, b"page")
    assert response["Vary"] == "Cookie"
    assert not response.cookies


def test_unchanged_session_does_not_fail_the_page_under_asgi(visitor):
    client = AsyncClient()
    client.cookies = visitor.cookies
    with inject(unavailable, times=None):
        assert async_to_sync(client.get)("/read/").content == b"['apple']"


def test_the_cookie_of_an_expired_session_does_not_fail_the_page(client):
    client.cookies["sessionid"] = "x" * 32
    with inject(unavailable, times=None):
        assert client.get("/", action=lambda request: None).status_code == 200


@pytest.mark.parametrize("engine", ["db", "cached_db"])
@pytest.mark.parametrize(
    "action",
    [
        lambda request: request.session.update({"cart": []}),
        lambda request: request.session["cart"].append("pear"),
        lambda request: request.session.set_expiry(5),
    ],
    ids=["assigned", "changed in place", "expiry"],
)
def test_a_changed_session_is_503(visitor, settings, engine, action):
    settings.SESSION_ENGINE = f"django.contrib.sessions.backends.{engine}"
    with inject(unavailable, times=None):
        response = visitor.get("/", action=action)
    assert (response.status_code, response.get("Retry-After")) == (503, None)


class ReplacingMiddleware(SessionMiddleware):
    """Saves the session without Django's method, as pretix does to set its own cookies."""

    def process_response(self, request, response):
        request.session.save()
        response["Saved-By"] = "subclass"
        return response


class ExtendingMiddleware(SessionMiddleware):
    def process_response(self, request, response):
        response = super().process_response(request, response)
        response["Saved-By"] = "subclass"
        return response


@pytest.mark.parametrize("subclass", ["ReplacingMiddleware", "ExtendingMiddleware"])
def test_a_subclass_of_the_session_middleware_fails_in_the_same_way(visitor, settings, subclass):
    settings.MIDDLEWARE = [f"{__name__}.{subclass}"]

    def empty_cart(request):
        request.session["cart"] = []

    with inject(unavailable, times=None):
        changed = visitor.get("/", action=empty_cart)
        unchanged = visitor.get("/read/")
    assert (changed.status_code, changed.get("Retry-After")) == (503, None)
    assert unchanged.content == b"['apple']"

    assert visitor.get("/", action=empty_cart)["Saved-By"] == "subclass"
    assert visitor.get("/read/").content == b"[]"


def test_a_lost_session_change_after_a_commit_does_not_invite_a_retry(visitor):
    outage = inject(unavailable)

    def order(request):
        write(request)
        request.session["cart"] = []
        outage.__enter__()

    try:
        response = visitor.get("/", action=order)
    finally:
        outage.__exit__(None, None, None)
    assert (response.status_code, response.headers.get("Retry-After")) == (503, None)
