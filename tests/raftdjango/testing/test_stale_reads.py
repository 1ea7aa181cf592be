"""With `lag()` and `failed_wait`, a project's tests see stale and failed reads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, transaction
from django.http import JsonResponse, StreamingHttpResponse
from django.test import AsyncClient, Client
from django.urls import path
from rest_framework import routers, serializers, viewsets
from rest_framework.test import APIClient

from raftdjango.consistency import at_least, bounded, last_write, linearizable, local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.testing.faults import FaultNotMet, conflict, failed_wait, inject, lag
from tests.support.backend.models import Account
from tests.support.waiting import TIMEOUT_S

pytestmark = [pytest.mark.extended, pytest.mark.urls(__name__)]
pytest_plugins = ["raftdjango.testing.plugin"]

committing = pytest.mark.django_db(transaction=True, databases=["default", "other"])
both_kinds_of_test = pytest.mark.parametrize(
    "kind",
    [
        pytest.param("TestCase", marks=pytest.mark.django_db(databases=["default", "other"])),
        pytest.param("TransactionTestCase", marks=committing),
    ],
)
CLICK = {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Dest": "document"}


class AccountSerializer(serializers.ModelSerializer):
    class Meta:
        model = Account
        fields = ["id", "name", "balance"]


class AccountViewSet(viewsets.ModelViewSet):
    queryset = Account.objects.all()
    serializer_class = AccountSerializer
    authentication_classes = ()


def names(using: str = "default") -> list[str]:
    return sorted(Account.objects.using(using).values_list("name", flat=True).iterator())


def names_view(request: Any, using: str) -> JsonResponse:
    if request.method == "POST":
        Account.objects.using(using).create(name=request.POST["name"], balance=0)
    return JsonResponse({"names": names(using), "index": last_write(using)})


def bounded_view(request: Any, seconds: str) -> JsonResponse:
    with bounded(float(seconds)):
        return JsonResponse(names(), safe=False)


def streaming_view(request: Any) -> StreamingHttpResponse:
    account = Account.objects.get()
    return StreamingHttpResponse(Account.objects.get(pk=account.pk).name for _ in range(1))


def locking_view(request: Any) -> JsonResponse:
    with transaction.atomic():
        return JsonResponse({"names": [a.name for a in Account.objects.select_for_update()]})


paused = threading.Barrier(2, timeout=TIMEOUT_S)


def pausing_view(request: Any) -> JsonResponse:
    before = names()
    paused.wait()
    paused.wait()
    return JsonResponse([before, names()], safe=False)


router = routers.SimpleRouter(trailing_slash=False)
router.register("accounts", AccountViewSet)
urlpatterns = [
    *router.urls,
    path("names/<using>", names_view),
    path("local/<using>", local()(names_view)),
    path("bounded/<seconds>", bounded_view),
    path("stream", streaming_view),
    path("locking", locking_view),
    path("pausing", pausing_view),
]


@pytest.fixture(autouse=True)
def _middleware(settings: Any) -> None:
    settings.MIDDLEWARE = [
        "raftdjango.middleware.ReadYourWritesMiddleware",
        "raftdjango.middleware.ClusterErrorMiddleware",
    ]


@pytest.fixture
def local_reads(settings: Any) -> None:
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "DEFAULT_CONSISTENCY": "local"}


def post_name(name: str, using: str = "default") -> Any:
    """Create an account through a new client, which has no cookie."""
    return Client().post(f"/names/{using}", {"name": name}).json()


def get_names(using: str = "default", **headers: str) -> list[str]:
    return Client(headers=headers).get(f"/names/{using}").json()["names"]


def local_names() -> list[str]:
    return Client().get("/local/default").json()["names"]


def patch_twice() -> tuple[str, int]:
    """Change two fields with two requests that carry no cookie, and return the stored values."""
    url = f"/accounts/{Account.objects.create(name='ada', balance=0).pk}"
    with lag():
        assert APIClient().patch(url, {"name": "grace"}).status_code == 200
        assert APIClient().patch(url, {"balance": 5}).status_code == 200
    return Account.objects.values_list("name", "balance").get()


@committing
class TestLag:
    def test_request_sees_all_earlier_writes(self) -> None:
        with lag():
            for using in ("default", "other"):
                post_name("ada", using)
                assert get_names(using) == get_names(using, **CLICK) == ["ada"]
        Account.objects.all().delete()
        assert patch_twice() == ("grace", 5)

    @pytest.mark.usefixtures("local_reads")
    def test_local_reads_lose_an_update(self) -> None:
        assert patch_twice() == ("ada", 5)

    def test_local_view_sees_its_visitors_writes_but_misses_others(self) -> None:
        browser = Client()
        Account.objects.create(name="before", balance=0)
        with lag():
            post_name("other's")
            assert browser.get("/local/default").json()["names"] == ["before"]
            browser.post("/names/default", {"name": "own"})
            for _ in range(2):
                assert "own" in browser.get("/local/default").json()["names"]
            assert local_names() == ["before"]

    def test_bounded_read_is_stale_within_its_bound(self) -> None:
        with lag():
            post_name("ada")
            assert Client().get("/bounded/3600").json() == []
            assert Client().get("/bounded/1e-9").json() == ["ada"]
            assert Client().get("/bounded/3600").json() == []

    def test_code_outside_requests_sees_earlier_writes(self) -> None:
        with lag():
            assert names() == []
            post_name("ada")
            assert names() == ["ada"]

    def test_local_code_is_stale_until_it_asks_for_current_data(self) -> None:
        with lag(), local():
            post_name("ada")
            assert names() == []
            with linearizable():
                assert names() == ["ada"]
            index = post_name("grace")["index"]
            assert names() == ["ada"]
            with at_least(index, "default"):
                assert names() == ["ada", "grace"]

    def test_code_outside_requests_keeps_seeing_its_own_writes(self) -> None:
        with lag():
            post_name("ada")
            Account.objects.create(name="grace", balance=0)
            assert local_names() == []
            assert names() == ["ada", "grace"]

    @pytest.mark.usefixtures("local_reads")
    def test_writes_and_locks_catch_up(self) -> None:
        with lag():
            post_name("ada")
            assert get_names() == []
            assert Client().post("/locking").json()["names"] == ["ada"]
            assert post_name("grace")["names"] == ["ada", "grace"]

    def test_asynchronous_requests_lag_too(self) -> None:
        async def visit() -> list[list[str]]:
            await AsyncClient().post("/names/default", {"name": "ada"})
            page = await AsyncClient().get("/local/default")
            calls = await asyncio.gather(*(AsyncClient().get("/names/default") for _ in range(2)))
            return [response.json()["names"] for response in (page, *calls)]

        with lag():
            assert async_to_sync(visit)() == [[], ["ada"], ["ada"]]

    def test_streamed_body_sees_what_its_request_has_seen(self) -> None:
        with lag():
            post_name("ada")
            assert Client().get("/stream").getvalue() == b"ada"
            assert local_names() == []

    def test_overlapping_request_does_not_take_data_away(self) -> None:
        seen = []

        def visit() -> None:
            seen.extend(Client().get("/pausing").json())
            connections.close_all()

        with lag():
            post_name("ada")
            thread = threading.Thread(target=visit)
            thread.start()
            paused.wait()
            local_names()
            paused.wait()
            thread.join()
        assert seen == [["ada"], ["ada"]]

    def test_request_inside_a_transaction_does_not_block(self) -> None:
        with lag():
            post_name("ada")
            with transaction.atomic():
                Account.objects.create(name="grace", balance=0)
                assert local_names() == ["ada", "grace"]
        assert names() == ["ada", "grace"]

    def test_no_write_is_missing_after_an_exception(self) -> None:
        def fail() -> None:
            with lag():
                post_name("ada")
                raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            fail()
        assert names() == local_names() == ["ada"]

    def test_flush_before_the_end_of_the_lag_removes_the_hidden_rows(self) -> None:
        """pytest may tear down the database's fixture before `inject_lag`."""
        with lag():
            post_name("ada")
            call_command("flush", interactive=False, verbosity=0)
        assert names() == []

    def test_fixture(self, inject_lag: Callable[[], None]) -> None:
        post_name("before")
        inject_lag()
        post_name("after")
        assert local_names() == ["before"]

    def test_block_without_requests_is_an_error(self) -> None:
        with pytest.raises(FaultNotMet, match="test client"), lag():
            names()


@pytest.mark.django_db
def test_lag_requires_commits() -> None:
    with pytest.raises(ImproperlyConfigured, match="Use TransactionTestCase"), lag():
        pass


@both_kinds_of_test
class TestFailedWait:
    @pytest.fixture
    def url(self, kind: str) -> str:
        return f"/accounts/{Account.objects.create(name='ada', balance=0).pk}"

    def test_every_request_fails_unless_it_reads_locally(self, url: str) -> None:
        with inject(failed_wait, times=None) as injection:
            assert APIClient().get(url).status_code == 503
            assert APIClient().get(url, headers=CLICK).status_code == 503
            assert APIClient().patch(url, {"balance": 5}).status_code == 503
            assert local_names() == ["ada"]
        assert injection.happened == 3
        assert Account.objects.get().balance == 0

    def test_request_without_the_middleware_fails_once(self, url: str, settings: Any) -> None:
        settings.MIDDLEWARE = []
        client = APIClient(raise_request_exception=False)
        with inject(failed_wait, times=2):
            with pytest.raises(ClusterUnavailable, match="injected"):
                APIClient().get(url)
            assert client.patch(url, {"balance": 5}).status_code == 503
            assert client.patch(url, {"balance": 5}).status_code == 200

    def test_other_databases_and_commits_are_not_affected(self, url: str) -> None:
        with inject(failed_wait, using="other"):
            assert APIClient().patch(url, {"balance": 5}).status_code == 200
            Account.objects.using("other").create(name="grace", balance=0)
            assert Client().get("/names/other").status_code == 503
            assert get_names("other") == ["grace"]

    def test_wait_does_not_trigger_the_fault_of_a_commit(self, url: str) -> None:
        with inject(conflict) as commits, inject(failed_wait):
            assert APIClient().get(url).status_code == 503
            assert not commits.happened
            assert APIClient().patch(url, {"balance": 5}).status_code == 503

    def test_code_outside_requests_raises_and_can_continue(self, url: str) -> None:
        with inject(failed_wait, times=2):
            with pytest.raises(ClusterUnavailable, match="cannot confirm"):
                names()
            with pytest.raises(ClusterUnavailable), transaction.atomic():
                names()
            Account.objects.get().save()

    def test_consistent_read_raises(self, url: str) -> None:
        with inject(failed_wait), pytest.raises(ClusterUnavailable), linearizable():
            names()

    def test_local_read_does_not_trigger_the_fault(self, url: str) -> None:
        with pytest.raises(FaultNotMet, match="local"), inject(failed_wait):
            local_names()


@committing
def test_lagging_request_fails_instead_of_reading_stale_data() -> None:
    with lag():
        post_name("ada")
        with inject(failed_wait):
            assert Client().get("/names/default").status_code == 503
            assert get_names() == ["ada"]


def test_failed_wait_has_no_competing_writer() -> None:
    with pytest.raises(ValueError, match="before"), inject(failed_wait, before=names):
        pass
