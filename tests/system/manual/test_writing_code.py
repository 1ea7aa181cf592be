"""The recipes for scripts and for public pages work as the guide shows them."""

from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.db import connection
from django.template import engines
from django.template.response import TemplateResponse
from django.test import AsyncClient, Client
from django.urls import re_path

from raftdjango.backends.sqlite3 import consistent_reads
from raftdjango.testing.faults import failed_wait, inject
from tests.support.backend.models import Account
from tests.system.recipes.page import Page

pytestmark = [pytest.mark.urls(__name__), pytest.mark.django_db(transaction=True)]

PAGE = Page("guides/writing-code.md")
RECIPE = {}
exec(PAGE.take("def public_pages("), RECIPE)
public_pages = RECIPE["public_pages"]


def count_accounts(get_response):
    def middleware(request):
        before = Account.objects.count()
        response = get_response(request)
        response["X-Counts"] = f"{before} {Account.objects.count()}"
        return response

    return middleware


def lazy_page(request):
    template = engines["django"].from_string("{{ accounts.get.name }} {{ user }}")
    return TemplateResponse(request, template, {"accounts": Account.objects.all()})


urlpatterns = [re_path("", lazy_page)]


@pytest.mark.parametrize("client_class", [Client, AsyncClient])
def test_public_pages_stay_up_only_for_anonymous_visitors(settings, client_class):
    settings.MIDDLEWARE = [
        f"{__name__}.public_pages",
        *settings.MIDDLEWARE,
        f"{__name__}.count_accounts",
    ]
    Account.objects.create(name="post", balance=0)
    anonymous = client_class(raise_request_exception=False)
    member = client_class(raise_request_exception=False)
    member.force_login(User.objects.create(username="ada"))

    def send(method, path, **headers):
        if client_class is AsyncClient:
            method = async_to_sync(method)
        return method(path, headers=headers)

    with inject(failed_wait, times=None):
        page = send(anonymous.get, "/blog/1/")
        assert (page.content, page["X-Counts"]) == (b"post AnonymousUser", "1 1")
        assert send(anonymous.head, "/").status_code == 200
        assert send(anonymous.get, "/orders/").status_code == 503
        assert send(anonymous.post, "/blog/1/").status_code == 503
        assert send(anonymous.get, "/blog/1/", Authorization="Bearer key").status_code == 503
        assert send(member.get, "/blog/1/").status_code == 503
    assert send(member.get, "/blog/1/").content == b"post ada"


@pytest.mark.parametrize("mark", ['transaction_mode("DEFERRED")', "with bounded("])
def test_script_waits_once_and_takes_no_lock(mark, monkeypatch):
    ids = [Account.objects.create(name=name, balance=2).pk for name in "abcde"]
    names = {"Account": Account, "account_ids": ids}
    monkeypatch.setattr(consistent_reads, "_sync_point_by_path", {})  # As in a new process.
    client = connection.replication.client
    with (
        mock.patch.object(client, "refresh", wraps=client.refresh) as refresh,
        mock.patch.object(client, "lock", wraps=client.lock) as lock,
    ):
        exec(PAGE.take(mark), names)
        assert (names["total"], refresh.call_count, lock.call_count) == (10, 1, 0)
        assert sum(Account.objects.get(pk=pk).balance for pk in ids) == 10
        assert refresh.call_count == 1 + len(ids)
