"""An outage sends `ADMINS` one email at most, and no visitor waits for the mail server."""

import logging
import os
import threading

import django
import pytest
from asgiref.sync import async_to_sync
from celery import Celery
from django.core.mail.backends.locmem import EmailBackend
from django.db import transaction
from django.http import HttpResponse
from django.test import AsyncClient, Client
from django.urls import path
from django.utils.log import AdminEmailHandler
from rest_framework.response import Response
from rest_framework.views import APIView

from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.exceptions import ClusterUnavailable, last_outage_error
from raftdjango.formats.data_dir import layout
from raftdjango.integration.patches import error_emails
from raftdjango.middleware.admission.rejections import rejection_response
from raftdjango.ops.alerts import monitor
from raftdjango.testing.faults import inject, unavailable, uncertain
from raftdjango.utils.forks import PerProcess
from tests.support.backend.models import Tag
from tests.support.waiting import TIMEOUT_S

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]

OURS = ["raftdjango.middleware.ClusterErrorMiddleware"]
SESSIONS = ["django.contrib.sessions.middleware.SessionMiddleware"]


def write(request=None):
    with transaction.atomic():
        Tag.objects.create(slug=os.urandom(8).hex())
    return HttpResponse()


def wrap_error(request):
    try:
        return write()
    except ClusterUnavailable as error:
        raise RuntimeError("The order failed.") from error


def read_renamed_column(request):
    list(Tag.objects.raw("SELECT renamed"))


def change_session(request):
    request.session["cart"] = os.urandom(8).hex()
    return HttpResponse()


class Api(APIView):
    authentication_classes = permission_classes = ()

    def post(self, request):
        return write()


class ApiWithHandler(Api):
    def get_exception_handler(self):
        return lambda error, context: Response({"error": "failed"}, status=500)


urlpatterns = [
    path("view", write),
    path("renamed", read_renamed_column),
    path("wrapped", wrap_error),
    path("session", change_session),
    path("api", Api.as_view()),
    path("handled", ApiWithHandler.as_view()),
    path("rejected", rejection_response),
    path("bug", lambda request: 1 / 0),
    path("closed", lambda request: HttpResponse(status=503)),
]


@pytest.fixture(autouse=True)
def start_process(settings, tmp_path, monkeypatch):
    """Set up a production process, and return a function that replaces it with a new process."""

    def start():
        monkeypatch.setattr(error_emails, "_reporter", PerProcess(error_emails._Reporter))

    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = OURS
    # Django 5.2 only accepts pairs, and later versions deprecate them.
    address = "olivia@shop.test"
    settings.ADMINS = [("Olivia", address) if django.VERSION < (6, 0) else address]
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "DATA_DIR": tmp_path}
    monkeypatch.setattr(error_emails, "runs", type("Runs", (), {"has_started": lambda: False}))
    monkeypatch.setattr(error_emails, "RESPONSE_DELAY_MAX_S", TIMEOUT_S)
    monkeypatch.setattr(last_outage_error, "created_at", float("-inf"))
    # Many projects also email the errors of all other loggers.
    handler = AdminEmailHandler()
    handler.setLevel(logging.ERROR)
    monkeypatch.setattr(logging.getLogger("django"), "propagate", False)
    monkeypatch.setattr(logging.getLogger("django"), "handlers", [handler])
    logging.getLogger().addHandler(handler)
    start()
    yield start
    logging.getLogger().removeHandler(handler)
    await_emails()


def await_emails():
    for thread in threading.enumerate():
        if thread.name == "raftdjango-email":
            thread.join(TIMEOUT_S)


def post(path, fault=unavailable, count=3):
    client = Client(raise_request_exception=False)
    for _ in range(count):
        with inject(fault):
            assert client.post(path).status_code >= 500
    await_emails()


@pytest.mark.parametrize("middleware", [OURS, []], ids=["middleware", "plain"])
@pytest.mark.parametrize(
    ("path", "fault"),
    [
        ("/view", unavailable),
        ("/view", uncertain),
        ("/wrapped", unavailable),
        ("/session", unavailable),
        ("/api", unavailable),
        ("/handled", unavailable),
    ],
)
def test_failed_requests_send_one_email(settings, mailoutbox, caplog, middleware, path, fault):
    settings.MIDDLEWARE = [*middleware, *SESSIONS]
    logging.getLogger("django").addHandler(caplog.handler)
    post(path, fault)
    (email,) = mailoutbox
    assert "are failing, because the database is unavailable" in email.subject
    assert path in email.body
    assert "raftctl status" in email.body
    assert sum(record.name == "django.request" for record in caplog.records) == 3


def test_visitors_do_not_wait_for_the_mail_server(mailoutbox, monkeypatch):
    answers = threading.Event()
    send_messages = EmailBackend.send_messages

    def send_slowly(backend, messages):
        answers.wait(TIMEOUT_S)
        return send_messages(backend, messages)

    monkeypatch.setattr(EmailBackend, "send_messages", send_slowly)
    for _ in range(10):
        for request in (Client().post, async_to_sync(AsyncClient().post)):
            with inject(unavailable):
                assert request("/view").status_code == 503
    assert not mailoutbox
    answers.set()
    await_emails()
    assert len(mailoutbox) == 1


def test_failed_tasks_send_one_email(mailoutbox):
    with Celery(set_as_current=False, fixups=[]) as app:
        task = app.task(write, shared=False)
        for _ in range(3):
            with inject(unavailable):
                assert task.apply().failed()
    await_emails()
    (email,) = mailoutbox
    assert "ClusterUnavailable" in email.body


def test_processes_of_a_machine_share_one_email_an_hour(mailoutbox, start_process, tmp_path):
    for expected in (1, 2):
        for _ in range(2):
            start_process()
            post("/view", count=1)
        assert len(mailoutbox) == expected
        os.utime(tmp_path / layout.OUTAGE_EMAIL, (0, 0))


def test_process_that_cannot_store_its_claim_still_sends_one_email(settings, mailoutbox, tmp_path):
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "DATA_DIR": tmp_path / "missing"}
    post("/view")
    assert len(mailoutbox) == 1


@pytest.mark.parametrize(
    ("state", "service", "count"),
    [
        ("read-only", "running", 0),
        ("no raftnode", "running", 0),
        ("healthy", "running", 1),
        ("read-only", "without email", 1),
        ("read-only", "stopped", 1),
    ],
)
def test_outage_is_left_to_the_alert_service(
    mailoutbox, monkeypatch, tmp_path, state, service, count
):
    def status(client, timeout_s):
        if state == "no raftnode":
            raise ClusterUnavailable("The raftnode is not running.")
        return {"health": {"state": state}}

    monkeypatch.setattr(SocketClient, "status", status)
    monkeypatch.setattr(monitor, "get_overview", lambda alias: 1 / 0)
    monkeypatch.setattr(monitor.Recorder, "run_checks", lambda *arguments: None)
    monitor.Monitor(log=print, sends_email=service != "without email").poll()
    if service == "stopped":
        os.utime(tmp_path / layout.ALERT_SERVICE, (0, 0))
    post("/view")
    assert len(mailoutbox) == count


@pytest.mark.parametrize(("has_service", "count"), [(True, 0), (False, 1)])
def test_cutover_is_left_to_the_alert_service(mailoutbox, monkeypatch, has_service, count):
    monkeypatch.setattr(error_emails, "_is_cluster_healthy", lambda: True)
    monkeypatch.setattr(error_emails, "has_alert_service", lambda directory: has_service)
    monkeypatch.setattr(error_emails.retirement, "is_retired", lambda release: release == "old")
    monkeypatch.setenv("RAFTDJANGO_RELEASE", "old")
    post("/view")
    assert len(mailoutbox) == count


@pytest.mark.parametrize(("release", "count"), [("old", 0), ("current", 1)])
def test_a_missing_column_is_emailed_unless_the_code_is_retired(
    mailoutbox, monkeypatch, release, count
):
    monkeypatch.setattr(error_emails, "has_alert_service", lambda directory: True)
    monkeypatch.setattr(error_emails.retirement, "is_retired", lambda release: release == "old")
    monkeypatch.setenv("RAFTDJANGO_RELEASE", release)
    assert Client(raise_request_exception=False).post("/renamed").status_code == 500
    await_emails()
    assert len(mailoutbox) == count


def test_other_errors_are_emailed_as_usual(mailoutbox):
    client = Client(raise_request_exception=False)
    for _ in range(2):
        client.post("/rejected")
        client.post("/closed")
    assert len(mailoutbox) == 2
    post("/view")
    for _ in range(2):
        client.post("/bug")
    assert len(mailoutbox) == 5
