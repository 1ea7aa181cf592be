"""Tests that a client sees its own writes on every machine, by sending their log index."""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, iscoroutinefunction
from django.core import signing
from django.db import connection
from django.http import HttpRequest, HttpResponse
from django.test import AsyncRequestFactory, RequestFactory, override_settings

from raftdjango.backends.node_client.own_writes import recording
from raftdjango.consistency import last_write
from raftdjango.middleware import ReadYourWritesMiddleware
from raftdjango.middleware.read_your_writes import SALT
from tests.support.backend.consistency_support import Node, balance, clock, local_by_default, node
from tests.support.backend.helpers import applied_index
from tests.support.backend.models import Account

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("local_by_default")]

__all__ = ["clock", "local_by_default", "node"]
committed = pytest.mark.django_db(transaction=True)
COOKIE = ReadYourWritesMiddleware.cookie_name


def reads(request: HttpRequest) -> HttpResponse:
    return HttpResponse(str(balance()))


def writes(request: HttpRequest) -> HttpResponse:
    Account.objects.filter(name="ada").update(balance=5)
    return HttpResponse("written")


def request(*, token: str = "", cookie: str = "", secure: bool = False) -> HttpRequest:
    made = RequestFactory().get(
        "/", secure=secure, headers={"Raft-Position": token} if token else {}
    )
    if cookie:
        made.COOKIES[COOKIE] = cookie
    return made


def answer(view: Any, middleware: Any = ReadYourWritesMiddleware, **how: Any) -> HttpResponse:
    return middleware(view)(request(**how))


def token_of(index: int, *, cluster: str = "", group: str = "default", salt: str = SALT) -> str:
    return signing.dumps([(cluster, group, index)], salt=salt)


def positions(response: HttpResponse) -> dict[str, int]:
    token = response.headers["Raft-Position"]
    return {group: index for _, group, index in signing.loads(token, salt=SALT)}


@committed
def test_response_to_a_write_carries_the_log_position(node: Node) -> None:
    response = answer(writes)
    assert positions(response) == {"default": applied_index()} == {"default": last_write("default")}
    cookie = response.cookies[COOKIE]
    assert cookie.value == response.headers["Raft-Position"]
    assert (cookie["httponly"], cookie["samesite"], cookie["path"]) == (True, "Lax", "/")
    assert cookie["max-age"] == ReadYourWritesMiddleware.max_age_s
    assert not cookie["secure"]
    assert answer(writes, secure=True).cookies[COOKIE]["secure"]
    with override_settings(SESSION_COOKIE_SECURE=True):
        assert answer(writes).cookies[COOKIE]["secure"], "a proxy may terminate TLS"


@committed
def test_response_to_a_read_carries_no_position(node: Node) -> None:
    for response in (answer(reads), answer(reads, token=token_of(applied_index()))):
        assert "Raft-Position" not in response.headers
        assert not response.cookies
    assert node.asked == []


@committed
@pytest.mark.parametrize("way", ["token", "cookie"])
def test_a_client_that_returns_the_position_sees_what_was_written(node: Node, way: str) -> None:
    assert answer(reads).content == b"0"
    assert answer(reads, **{way: token_of(applied_index() + 1)}).content == b"7"
    assert len(node.asked) == 1


@committed
def test_later_position_of_header_and_cookie_is_used(node: Node) -> None:
    index = applied_index()
    assert answer(reads, token=token_of(1), cookie=token_of(index + 1)).content == b"7"
    node.behind(lambda: Account.objects.update(balance=8))
    assert answer(reads, token=token_of(index + 2), cookie=token_of(1)).content == b"8"


@committed
def test_invalid_and_foreign_tokens_are_ignored(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    index = applied_index() + 1
    good = token_of(index)
    ignored = {
        "forged": good[:-1] + ("A" if good[-1] != "A" else "B"),
        "signed for something else": token_of(index, salt="another"),
        "of another cluster": token_of(index, cluster="ab" * 16),
        "of a group that is not here": token_of(index, group="elsewhere"),
        "not a token": "17",
        "too long": "x" * 10_000,
        "no index": signing.dumps([("", "default", "many")], salt=SALT),
        "not a place": signing.dumps([17], salt=SALT),
        "nothing": signing.dumps(17, salt=SALT),
        "below zero": signing.dumps([("", "default", -1)], salt=SALT),
    }
    for name, token in ignored.items():
        assert answer(reads, token=token).content == b"0", name
        assert answer(reads, cookie=token).content == b"0", name
    with override_settings(SECRET_KEY="another"):
        assert answer(reads, token=good).content == b"0"

    assert node.asked == []
    with override_settings(SECRET_KEY="new", SECRET_KEY_FALLBACKS=["tests"]):
        assert answer(reads, token=good).content == b"7"


@committed
@pytest.mark.parametrize("hours", [-24, 24])
def test_token_is_valid_despite_clock_skew(node: Node, hours: int) -> None:
    here = time.time  # noqa: TID251 - a wall clock that is wrong
    with mock.patch("time.time", lambda: here() + hours * 3600):
        token = token_of(applied_index() + 1)
    assert answer(reads, token=token).content == b"7"


@committed
def test_token_is_verified_once_and_is_valid_only_while_its_key_is(node: Node) -> None:
    def is_accepted() -> bool:
        return positions(answer(reads, Always, token=token))["default"] == index

    class Always(ReadYourWritesMiddleware):
        always = True

        def _wait_for_index(self, request: HttpRequest, alias: str, index: int) -> None:
            pass

    index = applied_index() + 100
    old_key = secrets.token_hex()
    with override_settings(SECRET_KEY=old_key):
        token = token_of(index)
        assert is_accepted()
        with mock.patch.object(signing, "loads", side_effect=AssertionError):
            answer(reads, Always, token=token)
    with override_settings(SECRET_KEY="new", SECRET_KEY_FALLBACKS=[old_key]):
        assert is_accepted()
    with override_settings(SECRET_KEY="new"):
        assert not is_accepted()


@committed
def test_a_forged_cookie_is_not_passed_on(node: Node) -> None:
    response = answer(writes, cookie=token_of(10**6, cluster="ab" * 16))
    assert positions(response) == {"default": applied_index()}
    assert len(signing.loads(response.cookies[COOKIE].value, salt=SALT)) == 1


@pytest.mark.django_db(transaction=True, databases=["default", "other"])
def test_token_keeps_the_positions_of_other_databases() -> None:
    Account.objects.create(name="ada")
    Account.objects.using("other").create(name="ada")
    index = last_write("other")
    seen = signing.dumps([("", "default", 1), ("", "other", index)], salt=SALT)
    assert positions(answer(writes, token=seen)) == {"default": applied_index(), "other": index}


@committed
def test_a_machine_that_does_not_catch_up_answers_503(node: Node) -> None:
    never = token_of(10**9)
    called: list[Any] = []
    response = answer(called.append, token=never)
    assert response.status_code == 503
    assert response.headers["Retry-After"] == "1"
    assert b"has not caught up with your latest changes" in response.content
    assert called == []
    assert node.asked[0] <= ReadYourWritesMiddleware.wait_s_max
    node.down = True
    assert answer(called.append, token=never).status_code == 503
    assert answer(reads, token=token_of(applied_index())).status_code == 200


@committed
def test_the_middleware_can_send_the_position_of_reads(node: Node) -> None:
    class Always(ReadYourWritesMiddleware):
        always = True

    response = answer(reads, Always)
    assert positions(response)["default"] == applied_index()
    assert positions(answer(reads, Always, token=token_of(0)))["default"] == applied_index()


@committed
def test_the_middleware_works_without_a_cookie(node: Node) -> None:
    class Api(ReadYourWritesMiddleware):
        cookie_name = None

    response = answer(writes, Api)
    assert "Raft-Position" in response.headers
    assert not response.cookies
    assert answer(reads, Api, cookie=token_of(10**9)).status_code == 200


@committed
def test_middleware_works_with_async_views(node: Node) -> None:
    async def view(request: HttpRequest) -> HttpResponse:
        await asyncio.sleep(0)
        if request.method == "POST":
            await Account.objects.acreate(name="bob")
        account = await Account.objects.aget(name="ada")
        return HttpResponse(str(account.balance))

    middleware = ReadYourWritesMiddleware(view)
    assert iscoroutinefunction(middleware)
    factory = AsyncRequestFactory()
    headers = {"Raft-Position": token_of(applied_index() + 1)}

    async def both() -> list[HttpResponse]:
        return [
            await middleware(factory.get("/")),
            await middleware(factory.get("/", headers=headers)),
            await middleware(factory.post("/")),
            await middleware(factory.get("/", headers={"Raft-Position": token_of(10**9)})),
        ]

    first, second, third, fourth = async_to_sync(both)()
    assert (first.content, second.content) == (b"0", b"7")
    assert "Raft-Position" not in first.headers
    assert positions(third) == {"default": applied_index()}
    assert fourth.status_code == 503


@committed
def test_write_of_a_sync_view_is_recorded_by_async_middleware(node: Node) -> None:
    from asgiref.sync import sync_to_async

    middleware = ReadYourWritesMiddleware(sync_to_async(writes))
    response = async_to_sync(middleware)(AsyncRequestFactory().get("/"))
    assert positions(response) == {"default": applied_index()}


@pytest.mark.django_db
def test_middleware_works_inside_a_test_case() -> None:
    Account.objects.create(name="ada")
    response = answer(writes)
    assert answer(reads, token=response.headers["Raft-Position"]).content == b"5"


@committed
def test_recorders_may_be_nested() -> None:
    with recording() as outer, recording() as inner:
        Account.objects.create(name="ada")
    assert outer == inner == {"default": applied_index()}


@committed
def test_token_is_ignored_if_the_raftnode_has_never_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the raftnode has never run, a token cannot belong to this machine's cluster."""
    from raftdjango.middleware import read_your_writes

    monkeypatch.setattr(read_your_writes, "STATE_SQL", "SELECT 1 FROM nowhere")
    connection.ensure_connection()
    assert (
        answer(lambda request: HttpResponse("ok"), token=token_of(5, cluster="ab")).content == b"ok"
    )
