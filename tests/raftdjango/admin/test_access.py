"""Without proof that its data is current, the cluster page shows only the status."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.contrib.auth.models import User
from django.contrib.sessions.models import Session
from django.test import AsyncClient, Client

from raftdjango.admin.views import BUTTONS
from raftdjango.cli.operation import AdminResult
from raftdjango.node.status.audit_trail.files import new_event
from raftdjango.testing.faults import failed_wait, inject, lag
from tests.raftdjango.admin.cluster_page import PAGE, cluster_is
from tests.raftdjango.admin.statuses import status

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]

NOTICE = "This page shows only the status."
STUCK = status(stuck_entry={"index": 12, "tables": ["shop_item"], "members": {"n1": "failed"}})


class Operator:
    """A superuser whose browser reaches the site through WSGI or ASGI."""

    def __init__(self, client: Client | AsyncClient) -> None:
        self.client = client
        self.user = User.objects.create_superuser("olivia")
        client.force_login(self.user)

    def send(self, method: str, path: str = PAGE, **data: str) -> Any:
        send = getattr(self.client, method)
        if isinstance(self.client, AsyncClient):
            send = async_to_sync(send)
        return send(path, data)

    def page(self, **query: str) -> str:
        response = self.send("get", **query)
        assert response.status_code == 200
        return str(response.content.decode())


@pytest.fixture(params=[Client, AsyncClient])
def operator(request: pytest.FixtureRequest) -> Any:
    with cluster_is(status()):
        yield Operator(request.param(raise_request_exception=False))


@pytest.fixture
def run_action() -> Any:
    result = (AdminResult("It is done."), False)
    with (
        mock.patch("raftdjango.admin.views.log_action"),
        mock.patch("raftdjango.admin.views.run_action", return_value=result) as run_action,
    ):
        yield run_action


def save_user(get_response: Any) -> Any:
    def middleware(request: Any) -> Any:
        request.user.save()
        return get_response(request)

    return middleware


def test_page_and_fragment_offer_nothing_without_proof(operator: Operator) -> None:
    events = [new_event("backup", "n1", "Made a backup.", asked_by="oscar")]
    with mock.patch("raftdjango.admin.context.read_audit_trail", return_value=events):
        for query in ({}, {"live": ""}, {"database": "default"}):
            page = operator.page(**query)
            assert "verb=" in page
            assert NOTICE not in page
            assert ("oscar" in page) == ("database" in query)
            with inject(failed_wait, times=None) as waits:
                page = operator.page(**query)
            assert waits.happened == 1
            assert "Healthy" in page
            assert NOTICE in page
            assert "verb=" not in page
            assert "oscar" not in page


def test_no_action_runs_without_proof(operator: Operator, run_action: Any) -> None:
    with inject(failed_wait, times=None):
        for verb in BUTTONS:
            form = {"verb": verb, "alias": "other", "node": "n2", "sure": "yes"}
            for method in ("get", "post"):
                assert operator.send(method, **form)["Location"] == PAGE
        for verb in BUTTONS.keys() - {"reject"}:
            operator.send("post", verb=verb, alias="default", node="n2", sure="yes")
        assert "Nothing was done" in operator.page()
    assert not run_action.called


def test_stuck_entry_can_be_rejected_although_it_prevents_a_proof(
    operator: Operator, run_action: Any
) -> None:
    with cluster_is(STUCK), inject(failed_wait, times=None):
        assert operator.page(database="default").count("verb=") == 1
        operator.send("post", verb="reject", alias="default", index="12", sure="yes")
    assert run_action.call_args.args == ("reject", ["default"])


def test_sessions_in_another_database_need_a_proof_too(operator: Operator, settings: Any) -> None:
    settings.CACHES = {
        "default": {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "other"}
    }
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"
    with inject(failed_wait, using="other", times=None):
        assert NOTICE in operator.page()


def test_lagging_machine_rejects_a_revoked_session(operator: Operator) -> None:
    with lag():
        Session.objects.all().delete()
        assert "/login/" in operator.send("get")["Location"]


def test_middleware_cannot_undo_a_revocation(operator: Operator, settings: Any) -> None:
    settings.MIDDLEWARE = [*settings.MIDDLEWARE, f"{__name__}.save_user"]
    with lag():
        User.objects.update(is_staff=False)
        with inject(failed_wait):
            assert operator.send("get").status_code == 503
    assert not User.objects.get().is_staff


def test_rest_of_the_admin_is_unavailable(operator: Operator) -> None:
    with inject(failed_wait, times=None):
        for path in ("/admin/", "/admin/auth/user/", "/admin/login/"):
            assert operator.send("get", path).status_code == 503
        assert operator.send("post", "/admin/login/", username="o", password="p").status_code == 503
    operator.page()
