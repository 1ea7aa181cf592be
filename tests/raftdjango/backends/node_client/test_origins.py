"""Each commit records the request, task or process that made it."""

from __future__ import annotations

from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth import logout
from django.contrib.auth.models import User
from django.core.management import BaseCommand, call_command
from django.db import transaction
from django.db.models import F
from django.http import HttpResponse, StreamingHttpResponse
from django.test import AsyncClient, Client
from django.urls import path, re_path
from rest_framework.authentication import BasicAuthentication
from rest_framework.decorators import api_view, authentication_classes, permission_classes

from raftdjango.backends.node_client import callers, origins
from raftdjango.backends.node_client.ids import ORIGIN_SLICE
from raftdjango.formats.entries import WriteSet, decode_command
from raftdjango.formats.entries.origins import OriginKind, read_origin
from raftdjango.testing.cluster import InProcessClient
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Booking

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.urls(__name__),
]
BOOKING = Booking._meta.db_table


def write(using="default"):
    Account.objects.using(using).create(name=str(Account.objects.using(using).count()))


def command(name, function):
    class Command(BaseCommand):
        __module__ = f"app.management.commands.{name}"
        requires_system_checks = ()

        def handle(self, **options):
            function()

    call_command(Command())


def everywhere(request, token):
    write()
    assert request.user.is_authenticated
    with transaction.atomic():
        write()
    write("other")
    command("inner", write)
    logout(request)
    return StreamingHttpResponse(str(write()) for _ in range(1))


async def asynchronous(request):
    await request.auser()
    await Account.objects.acreate(name="async")
    return HttpResponse()


@api_view(["POST"])
@authentication_classes([BasicAuthentication])
@permission_classes([])
def api(request):
    write()
    return HttpResponse()


def pattern(request, token):
    write()
    return HttpResponse()


class Credential:
    """An authentication class may put any object in `request.user`."""

    @property
    def pk(self):
        raise KeyError("user_id")


def as_other_object(request, is_model):
    request.user = Account(pk=1) if is_model else Credential()
    write()
    return HttpResponse()


urlpatterns = [
    path("object/<int:is_model>/", as_other_object),
    path("hook/123456789:AAHdqTcvCH1vGWJxfSeofSAs0K5PALDsaw/<token>/", pattern),
    path("reset/<token>/", everywhere),
    path("async/", asynchronous),
    path("api/", api),
    re_path(r"^pattern/(\w+)$", pattern),
]


@pytest.fixture
def user(settings):
    settings.MIDDLEWARE = [
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ]
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.signed_cookies"
    return User.objects.create_user("ada", password="secret")


@pytest.fixture
def commits():
    """The origin id and the origin of each write-set that is proposed."""
    recorded = []
    propose = InProcessClient.propose

    def recording(self, proposal_id, data, **options):
        if isinstance(decode_command(data).body, WriteSet):
            recorded.append((proposal_id[ORIGIN_SLICE], read_origin(data)))
        return propose(self, proposal_id, data, **options)

    with mock.patch.object(InProcessClient, "propose", recording):
        yield recorded


def test_a_request_is_one_origin_without_its_path(user, commits):
    client = Client()
    client.force_login(user)
    commits.clear()
    list(client.post("/reset/s3cret/?key=s3cret"))
    assert len({origin_id for origin_id, _ in commits}) == 1
    name = (OriginKind.REQUEST, "POST reset/<token>/")
    assert [origin[:3] for _, origin in commits] == [(*name, ""), *[(*name, str(user.pk))] * 4]


def test_each_request_is_another_origin(user, commits):
    for _ in range(2):
        Client().generic("S3CRET", "/pattern/s3cret")
    write()
    assert len({origin_id for origin_id, _ in commits}) == 3
    assert commits[0][1].name == f"OTHER {__name__}.pattern"


def test_a_route_that_contains_a_token_is_not_recorded(user, commits):
    Client().post("/hook/123456789:AAHdqTcvCH1vGWJxfSeofSAs0K5PALDsaw/1/")
    assert commits[-1][1].name == f"POST {__name__}.pattern"


@pytest.mark.parametrize("is_model", [0, 1])
def test_the_key_of_another_object_is_not_taken_for_a_users(user, commits, is_model):
    Client().post(f"/object/{is_model}/")
    assert commits[-1][1].user == ""


def test_the_user_of_an_async_view_is_recorded(user, commits):
    client = AsyncClient()
    client.force_login(user)
    async_to_sync(client.get)("/async/")
    assert commits[-1][1][1:3] == ("GET async/", str(user.pk))


def test_the_user_of_rest_framework_is_recorded(user, commits):
    Client().post("/api/", headers={"Authorization": "Basic YWRhOnNlY3JldA=="})
    assert commits[-1][1][1:3] == ("POST api/", str(user.pk))


def test_a_process_is_one_origin_with_the_name_of_its_outermost_command(commits):
    command("outer", lambda: (write(), elsewhere(write), command("inner", write)))
    write()
    assert len({origin_id for origin_id, _ in commits}) == 1
    assert [origin.name for _, origin in commits] == [*["outer"] * 3, callers.program()]


def test_a_commit_says_how_long_ago_its_origin_first_wrote(commits, monkeypatch):
    monkeypatch.setattr(origins, "time", mock.Mock(monotonic=iter([100, 102.5]).__next__))
    with origins.originating(OriginKind.UNDO, "undo", "7", [b"other"]):
        write()
        write()
    assert [origin[2:5] for _, origin in commits] == [("7", age, (b"other",)) for age in (0, 2500)]


@pytest.mark.parametrize(
    ("change", "columns"),
    [
        (lambda row: row.save(), []),
        (lambda row: row.save(update_fields=["amount"]), ["amount"]),
        (lambda row: (row.save(), row.save(update_fields=["amount"])), ["amount", "*"]),
        (lambda row: Booking.objects.filter(note="").update(amount=F("amount")), ["amount"]),
        (lambda row: Booking.objects.bulk_update([row], ["amount", "note"]), ["amount", "note"]),
        (
            lambda row: Booking.objects.bulk_create(
                [row], update_conflicts=True, update_fields=["note"], unique_fields=["id"]
            ),
            ["note"],
        ),
        (
            lambda row: raw(f"update main.{BOOKING}\nset Amount=0, [note] = '' where id = id"),
            ["amount", "note"],
        ),
    ],
)
def test_a_transaction_lists_the_columns_that_it_set_by_name(commits, change, columns):
    row = Booking.objects.create(account=Account.objects.create(name="ada"))
    with transaction.atomic():
        write()
        change(row)
    assert commits[-1][1].assigned == tuple((BOOKING, column) for column in columns)
