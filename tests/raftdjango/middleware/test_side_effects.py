"""Nothing advises a retry of a request that may already have made a payment."""

from __future__ import annotations

from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import connection, transaction
from django.db.models import F
from django.http import HttpResponse
from django.test import AsyncClient
from django.urls import path

from raftdjango.backends.sqlite3 import transaction_state, voluntary_yields
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.testing.faults import conflict, inject, unavailable
from raftdjango.transaction import atomic_retry, transaction_mode, yield_lock
from raftdjango.transaction.yielding import yield_before_waiting
from tests.support.backend.block_support import balance, create, has_lock, lose_lock
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

ERRORS = "raftdjango.middleware.ClusterErrorMiddleware"
SESSIONS = "django.contrib.sessions.middleware.SessionMiddleware"
JSON = {"Accept": "application/json"}
action = mock.Mock()


def view(request):
    action(request)
    return HttpResponse()


urlpatterns = [path("", view)]


@pytest.fixture(autouse=True)
def _site(settings, monkeypatch):
    monkeypatch.setattr(transaction_state, "PAUSE_S", 600)
    settings.RAFTDJANGO = {"KEEP_LOCK": True}
    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = [ERRORS, SESSIONS]
    action.reset_mock(side_effect=True)


@pytest.fixture
def _ada(transactional_db):
    """Keep a busy machine from making a transaction yield."""
    with mock.patch.dict(connection.settings_dict["OPTIONS"], timeout=600):
        connection.close()
        create("ada")
        yield
    connection.close()


def deposit():
    Account.objects.update(balance=F("balance") + 1)


def checkout(before_payment=lambda: None):
    """Read an account, let another transaction change it during a payment, and then write."""
    with transaction.atomic():
        amount = balance()
        before_payment()
        elsewhere(deposit)
        Account.objects.update(balance=amount - 1)


def assert_interrupted(response):
    assert (response.status_code, response.json()["code"]) == (503, "interrupted")
    assert "Retry-After" not in response
    assert "again" not in response.json()["detail"]


@pytest.mark.usefixtures("_ada")
@pytest.mark.parametrize("is_async", [False, True])
def test_a_conflict_after_a_forced_yield_does_not_invite_a_retry(client, is_async):
    action.side_effect = lambda request: transaction_mode("IMMEDIATE", timeout=0.01)(checkout)()
    post = async_to_sync(AsyncClient().post) if is_async else client.post
    assert_interrupted(post("/", headers=JSON))


@pytest.mark.usefixtures("_ada")
@pytest.mark.parametrize("release", [yield_lock, yield_before_waiting])
def test_the_message_of_a_conflict_after_a_yield_does_not_advise_a_retry(release):
    with pytest.raises(TransactionConflict, match="side effect such as a payment") as raised:
        checkout(release)
    assert "Retry" not in str(raised.value)


@pytest.mark.usefixtures("_ada")
def test_a_conflict_after_a_loss_of_the_lock_does_not_invite_a_retry(client):
    def outage():
        lose_lock()
        wait_until(lambda: not has_lock(), "the watchdog to notice the loss")

    action.side_effect = lambda request: checkout(outage)
    assert_interrupted(client.post("/", headers=JSON))


@pytest.mark.usefixtures("_ada")
def test_a_long_pause_counts_even_if_the_transaction_had_no_lock_to_yield(client, monkeypatch):
    monkeypatch.setattr(transaction_state, "PAUSE_S", 0.05)

    def pause():
        own = connection.replication.transaction
        wait_until(lambda: own.idle_s > transaction_state.PAUSE_S, "a pause")

    action.side_effect = lambda request: transaction_mode("DEFERRED")(checkout)(pause)
    assert_interrupted(client.post("/", headers=JSON))


@transaction.atomic
def pay_and_save(request):
    create("buyer")
    yield_lock()


@pytest.mark.usefixtures("_ada")
def test_an_outage_after_a_yield_does_not_invite_a_retry(client):
    action.side_effect = pay_and_save
    with inject(unavailable):
        assert_interrupted(client.post("/", headers=JSON))


@pytest.mark.django_db
def test_a_test_case_shows_the_same_response(client):
    action.side_effect = pay_and_save
    with inject(conflict):
        assert_interrupted(client.post("/", headers=JSON))


@pytest.mark.usefixtures("_ada")
def test_an_error_before_the_payment_invites_a_retry(client):
    action.side_effect = pay_and_save
    yields = voluntary_yields.VoluntaryYields
    with mock.patch.object(yields, "_protect_and_yield", side_effect=ClusterUnavailable):
        response = client.post("/", headers=JSON)
    assert (response.json()["code"], response["Retry-After"]) == ("unavailable", "5")
    assert client.post("/").status_code == 200


@pytest.mark.usefixtures("_ada")
@pytest.mark.parametrize("middleware", [[ERRORS, SESSIONS], [SESSIONS]])
def test_a_lost_session_after_a_payment_does_not_invite_a_retry(client, settings, middleware):
    @transaction.atomic
    def pay(request):
        yield_lock()
        request.session["paid"] = balance()

    settings.MIDDLEWARE = middleware
    action.side_effect = pay
    with inject(unavailable, times=None):
        response = client.post("/")
    assert (response.status_code, response.headers.get("Retry-After")) == (503, None)
    assert "again" not in response.text


@pytest.mark.usefixtures("_ada")
def test_retry_middleware_repeats_only_an_idempotent_request(client, settings):
    settings.MIDDLEWARE = [ERRORS, "raftdjango.middleware.RetryMiddleware"]
    action.side_effect = lambda request: action.call_count == 1 and checkout(yield_lock)
    assert (client.post("/").status_code, action.call_count) == (503, 1)
    action.reset_mock()
    assert (client.put("/").status_code, action.call_count) == (200, 2)


@pytest.mark.usefixtures("_ada")
def test_atomic_retry_still_retries_after_a_yield():
    action.side_effect = lambda: action.call_count == 1 and checkout(yield_lock)
    atomic_retry(action.__call__)()
    assert action.call_count == 2
