"""Nothing invites a retry of a request that may already have made a payment."""

from __future__ import annotations

from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path

from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.testing.faults import conflict, failed_wait, inject, unavailable
from tests.support.backend.block_support import create
from tests.support.backend.models import Account

pytestmark = [pytest.mark.django_db(transaction=True), pytest.mark.urls(__name__)]

ERRORS = "raftdjango.middleware.ClusterErrorMiddleware"
SESSIONS = "django.contrib.sessions.middleware.SessionMiddleware"
JSON = {"Accept": "application/json"}
pay = mock.Mock()
"""A quick call to another service, which leaves no trace."""


def checkout(request):
    pay()
    create("buyer")
    return HttpResponse()


def receipt(request):
    pay()
    return HttpResponse(Account.objects.count())


def remember(request):
    pay()
    request.session["paid"] = True
    return HttpResponse()


def failing_middleware(get_response):
    return mock.Mock(spec=[], side_effect=ClusterUnavailable)


urlpatterns = [
    path("checkout", checkout),
    path("atomic", transaction.atomic(checkout)),
    path("receipt", receipt),
    path("remember", remember),
]


@pytest.fixture(autouse=True)
def _site(settings):
    settings.MIDDLEWARE = [ERRORS, SESSIONS]
    pay.reset_mock()


def assert_interrupted(response):
    assert (response.status_code, response.json()["code"]) == (503, "interrupted")
    assert "Retry-After" not in response
    assert "such as a payment" in response.json()["detail"]
    assert pay.call_count == 1


def assert_invites_retry(response):
    assert (response.json()["code"], response["Retry-After"]) == ("unavailable", "5")


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize(
    ("url", "fault"), [("/checkout", unavailable), ("/atomic", unavailable), ("/atomic", conflict)]
)
def test_a_failed_write_does_not_invite_a_retry(client, method, url, fault):
    with inject(fault):
        assert_interrupted(client.generic(method, url, headers=JSON))


def test_a_failed_write_does_not_invite_a_retry_under_asgi():
    with inject(unavailable):
        assert_interrupted(async_to_sync(AsyncClient().get)("/checkout", headers=JSON))


@pytest.mark.django_db
def test_a_test_case_shows_the_same_response(client):
    with inject(unavailable):
        assert_interrupted(client.get("/atomic", headers=JSON))


def test_a_failed_read_invites_a_retry_only_of_a_safe_request(client):
    with inject(failed_wait, times=None):
        assert_interrupted(client.post("/receipt", headers=JSON))
        assert_invites_retry(client.get("/receipt", headers=JSON))


def test_an_error_before_the_view_invites_a_retry(settings):
    settings.MIDDLEWARE = [ERRORS, f"{__name__}.failing_middleware"]
    assert_invites_retry(Client(raise_request_exception=False).post("/checkout", headers=JSON))
    assert not pay.called


@pytest.mark.parametrize("middleware", [[ERRORS, SESSIONS], [SESSIONS]])
def test_a_lost_session_does_not_invite_a_retry(client, settings, middleware):
    settings.MIDDLEWARE = middleware
    with inject(unavailable, times=None):
        response = client.get("/remember")
    assert (response.status_code, response.headers.get("Retry-After")) == (503, None)
    assert "such as a payment" in response.text


def test_the_message_of_a_conflict_mentions_side_effects(client, settings):
    settings.MIDDLEWARE = []
    with inject(conflict), pytest.raises(TransactionConflict, match=r"side effect such as a pay"):
        client.post("/atomic")


def test_retry_middleware_repeats_only_an_idempotent_request(client, settings):
    settings.MIDDLEWARE = [ERRORS, "raftdjango.middleware.RetryMiddleware"]
    with inject(conflict):
        assert_interrupted(client.post("/atomic", headers=JSON))
    with inject(conflict):
        assert (client.put("/atomic").status_code, pay.call_count) == (200, 3)
