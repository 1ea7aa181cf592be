"""`authenticate()` hashes without the write lock, and the transaction stays serializable."""

from __future__ import annotations

import threading
from unittest import mock

import pytest
from django.contrib.auth import authenticate
from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.hashers import MD5PasswordHasher
from django.contrib.auth.models import User
from django.contrib.auth.views import LoginView
from django.contrib.sessions.models import Session
from django.db import connection, transaction
from django.test import Client
from django.urls import path
from django.utils import timezone
from django.views.debug import ExceptionReporter

from raftdjango.exceptions import TransactionConflict
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import create, has_lock, keeper, names
from tests.support.backend.helpers import elsewhere, together
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True),
    pytest.mark.urls(__name__),
]
urlpatterns = [
    path("", LoginView.as_view()),
    path("non-atomic/", transaction.non_atomic_requests(LoginView.as_view())),
]

CREDENTIALS = {"username": "ada", "password": "correct horse"}


class CustomBackend(ModelBackend):
    def authenticate(self, request, username, password):
        return super().authenticate(request, username, password)


@pytest.fixture(autouse=True, params=[False, True], ids=["yielding", "KEEP_LOCK"])
def keep_lock(request, settings):
    settings.RAFTDJANGO = {"KEEP_LOCK": request.param}
    User.objects.create_user(**CREDENTIALS)
    return request.param


@pytest.fixture
def on_hash(monkeypatch):
    """A mock that is called during each hash. Its argument is whether the write lock is held."""
    callback = mock.Mock()
    original = MD5PasswordHasher.encode

    def encode(*args):
        callback(has_lock())
        return original(*args)

    monkeypatch.setattr(MD5PasswordHasher, "encode", encode)
    return callback


def write_during_hash(on_hash, write):
    on_hash.side_effect = lambda is_locked: is_locked or elsewhere(write)


@pytest.mark.parametrize("backend", [ModelBackend, CustomBackend])
@pytest.mark.parametrize("mistake", [{}, {"password": "wrong"}, {"username": "unknown"}])
def test_hash_runs_without_the_lock(on_hash, settings, backend, mistake):
    settings.AUTHENTICATION_BACKENDS = [f"{backend.__module__}.{backend.__name__}"]
    with transaction.atomic():
        user = authenticate(**CREDENTIALS | mistake)
    on_hash.assert_called_once_with(False)
    assert user == (None if mistake else User.objects.get())


def test_simultaneous_logins_to_one_account_succeed(on_hash):
    all_are_hashing = threading.Barrier(4)
    on_hash.side_effect = lambda is_locked: all_are_hashing.wait(30)
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
        statuses = together(lambda _: Client().post("/", CREDENTIALS).status_code, 4)
    assert statuses == [302] * 4


def log_in_after_reading_session(request):
    request.session.get("basket")
    return LoginView.as_view()(request)


urlpatterns.append(path("with-session/", log_in_after_reading_session))


@pytest.mark.parametrize("url", ["/", "/with-session/"])
def test_double_click_succeeds_with_a_custom_backend(on_hash, settings, url):
    settings.AUTHENTICATION_BACKENDS = [f"{__name__}.CustomBackend"]
    session_key = Client().session.session_key

    def wait_for_second_click(is_locked):
        assert not is_locked
        wait_until(
            lambda: on_hash.call_count == 2 or keeper().rows.requested_row_count, "the second click"
        )

    def click(number):
        client = Client()
        client.cookies[settings.SESSION_COOKIE_NAME] = session_key
        return client.post(url, CREDENTIALS).status_code

    on_hash.side_effect = wait_for_second_click
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
        assert together(click, 2) == [302, 302]


def test_projects_own_query_for_the_session_row_is_replayed(on_hash, rf):
    request = rf.post("/")
    request.session = Client().session
    write_during_hash(on_hash, lambda: Session.objects.update(session_data="theirs"))
    with pytest.raises(TransactionConflict), transaction.atomic():
        row = Session.objects.get(pk=request.session.session_key)
        authenticate(request, **CREDENTIALS)
        row.save()
    assert Session.objects.get().session_data == "theirs"


def test_custom_backend_hashes_for_different_accounts_concurrently(on_hash, settings):
    settings.AUTHENTICATION_BACKENDS = [f"{__name__}.CustomBackend"]
    all_are_hashing = threading.Barrier(3)
    on_hash.side_effect = lambda is_locked: all_are_hashing.wait(7)
    log_in = transaction.atomic(lambda number: authenticate(username=number, password="wrong"))
    assert together(log_in, 3) == [None] * 3


@pytest.mark.parametrize("change", [{"password": "!"}, {"is_active": False}, {"username": "eve"}])
def test_account_that_is_disabled_during_the_hash_is_rejected(on_hash, change):
    write_during_hash(on_hash, lambda: User.objects.update(**change))
    with transaction.atomic():
        assert authenticate(**CREDENTIALS) is None


def test_change_during_the_hash_is_not_overwritten(on_hash):
    write_during_hash(on_hash, lambda: User.objects.update(first_name="Ada"))
    with transaction.atomic():
        user = authenticate(**CREDENTIALS)
        assert has_lock()
        user.save()
    assert User.objects.get().first_name == "Ada"


def test_queries_of_a_custom_backend_are_replayed(on_hash, settings):
    settings.AUTHENTICATION_BACKENDS = [f"{__name__}.CustomBackend"]
    write_during_hash(on_hash, lambda: User.objects.update(is_active=False))
    with pytest.raises(TransactionConflict, match="hashed a password"), transaction.atomic():
        authenticate(**CREDENTIALS).save()
    assert not User.objects.get().is_active


def test_advice_for_a_login_view_prevents_the_conflict(on_hash, settings):
    settings.AUTHENTICATION_BACKENDS = [f"{__name__}.CustomBackend"]
    write_during_hash(on_hash, lambda: User.objects.update(last_login=timezone.now()))
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=True):
        with pytest.raises(TransactionConflict, match="non_atomic_requests"):
            Client().post("/", CREDENTIALS)
        assert Client().post("/non-atomic/", CREDENTIALS).status_code == 302


def test_change_to_an_earlier_read(on_hash, keep_lock):
    """With `KEEP_LOCK`, the conflict is raised before any side effect.

    Without that setting, a transaction that only reads never fails.
    """
    write_during_hash(on_hash, lambda: create("new"))

    @transaction.atomic
    def view():
        names()
        return authenticate(**CREDENTIALS)

    if keep_lock:
        with pytest.raises(TransactionConflict, match=r'transaction_mode\("IMMEDIATE"\)'):
            view()
        view = transaction_mode("IMMEDIATE")(view)
    assert view() is not None


def test_keep_lock_protects_the_queries_after_a_failed_login(keep_lock):
    with transaction.atomic():
        assert authenticate(username="ada", password="wrong") is None
        names()
        assert has_lock() == keep_lock


def test_lock_is_kept_after_a_write(on_hash):
    with transaction.atomic():
        create("order")
        authenticate(**CREDENTIALS)
    on_hash.assert_called_once_with(True)


def test_setting_a_password_keeps_the_lock(on_hash):
    with transaction.atomic():
        authenticate(**CREDENTIALS).set_password("new")
    assert on_hash.mock_calls == [mock.call(False), mock.call(True)]


def test_outdated_hash_is_upgraded():
    outdated = MD5PasswordHasher().encode(CREDENTIALS["password"], "short")
    User.objects.update(password=outdated)
    with transaction.atomic():
        user = authenticate(**CREDENTIALS)
    assert user.password == User.objects.get().password != outdated


def test_patches_do_not_expose_the_password_in_error_reports(on_hash):
    on_hash.side_effect = RuntimeError
    with pytest.raises(RuntimeError) as raised, transaction.atomic():
        authenticate(**CREDENTIALS)
    frames = ExceptionReporter(None, raised.type, raised.value, raised.tb).get_traceback_frames()
    (frame,) = [
        frame for frame in frames if frame["filename"].endswith("integration/patches/logins.py")
    ]
    assert CREDENTIALS["password"] not in repr(frame["vars"])
