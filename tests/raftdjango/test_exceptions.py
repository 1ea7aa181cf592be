"""Exceptions can be copied and pickled, resolved if uncertain, and turned into responses."""

from __future__ import annotations

import copy
import json
import pickle
import re
import sys
from collections.abc import Callable
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest
from asgiref.sync import async_to_sync
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.test import AsyncClient, Client, TestCase, TransactionTestCase
from django.urls import path

from raftdjango import exceptions
from raftdjango.exceptions import (
    CommitUncertain,
    ConstraintConflict,
    ReplicationError,
    TransactionConflict,
)
from raftdjango.formats.wire.commit_token import CommitToken
from raftdjango.testing.faults import inject, unavailable, uncertain
from raftdjango.transaction import resolve
from tests import ROOT
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Tag

WAYS: list[Callable[[Any], Any]] = [
    copy.copy,
    copy.deepcopy,
    lambda error: pickle.loads(pickle.dumps(error)),
    lambda error: type(error)(*json.loads(json.dumps(error.args))),
]
KINDS = [kind for kind in vars(exceptions).values() if isinstance(kind, type)]


@pytest.mark.parametrize("way", WAYS[:3])
@pytest.mark.parametrize(
    "kind", [kind for kind in KINDS if issubclass(kind, ReplicationError)], ids=lambda k: k.__name__
)
def test_exceptions_survive_copying_and_pickling(
    kind: type[ReplicationError], way: Callable[[Any], Any]
) -> None:
    error = kind("what happened")
    if isinstance(error, TransactionConflict):
        error = type(error)("what happened", table="t", key=(1, "b"), log_index=7, stale_read=True)
    error.add_note("a note")
    twin = way(error)
    assert (type(twin), str(twin)) == (kind, "what happened")
    assert vars(twin) == vars(error)


def test_tested_classes_include_commit_uncertain_and_constraint_conflict() -> None:
    assert {CommitUncertain, ConstraintConflict} <= set(KINDS)


class UncertainCommitTests:
    """Tests that run both in a `TestCase` and in a `TransactionTestCase`."""

    def caught(self, *, applied: bool) -> CommitUncertain:
        with inject(uncertain, applied=applied), pytest.raises(CommitUncertain) as caught:
            with transaction.atomic():
                Tag.objects.create(slug="in doubt")
                Tag.objects.create(slug="as is this")
        return caught.value

    def test_an_uncertain_commit_can_be_resolved_wherever_its_error_is_sent(self) -> None:
        for applied in (True, False):
            error = self.caught(applied=applied)
            assert "may or may not" in str(error)
            for way in WAYS:
                assert way(error).token == error.token
                assert way(error).resolve() is applied
            assert resolve(error.token, timeout_s=1) is applied
            Tag.objects.all().delete()


class TestInTestCase(UncertainCommitTests, TestCase):
    pass


class TestOutside(UncertainCommitTests, TransactionTestCase):
    def test_another_connection_can_resolve_a_token(self) -> None:
        token = self.caught(applied=True).token
        assert elsewhere(lambda: resolve(token)) is True


def test_commit_uncertain_without_a_token_resolves_to_none() -> None:
    assert CommitUncertain("who knows").resolve() is None


@pytest.mark.parametrize("alias", ["default", "with-dash", "with space\n"])
@pytest.mark.parametrize("cluster_id", [b"", b"\x01" * 16])
def test_commit_token_round_trips_through_text(alias: str, cluster_id: bytes) -> None:
    named = CommitToken(alias, b"\x02" * 24, 12345, cluster_id)
    assert CommitToken.parse(str(named)) == named


@pytest.mark.parametrize("wrong", ["", "default", "zz-1--default", "ab-1-", None, 5])
def test_resolve_rejects_an_invalid_token(wrong: Any) -> None:
    with pytest.raises(ValueError, match="not a valid CommitUncertain token"):
        resolve(wrong)


def test_resolve_rejects_a_token_of_an_unreplicated_database() -> None:
    with pytest.raises((ValueError, ImproperlyConfigured), match="not replicated"):
        resolve(str(CommitToken("plain", b"\x02" * 24, 12345)))


def write(request: HttpRequest) -> HttpResponse:
    Tag.objects.create(slug="written")
    return HttpResponse("written")


def write_twice(request: HttpRequest) -> HttpResponse:
    Tag.objects.create(slug="first")
    with inject(unavailable):
        return write(request)


async def write_later(request: HttpRequest) -> HttpResponse:
    await Tag.objects.acreate(slug="written")
    return HttpResponse("written")


urlpatterns = [path("write/", write), path("twice/", write_twice), path("later/", write_later)]


@pytest.fixture
def site(settings: Any, transactional_db: None) -> Any:
    settings.ROOT_URLCONF = __name__
    settings.MIDDLEWARE = ["raftdjango.middleware.ClusterErrorMiddleware"]
    return settings


def test_the_response_says_what_was_saved(site: Any) -> None:
    with inject(unavailable), inject(uncertain, applied=True):
        responses = [Client().get("/write/", headers={"Accept": "application/json"}) for _ in "12"]
    responses.append(Client().get("/twice/", headers={"Accept": "application/json"}))
    assert [(r.status_code, r.json()["code"], r.headers.get("Retry-After")) for r in responses] == [
        (503, "interrupted", None),
        (504, "uncertain", None),
        (503, "partly_saved", None),
    ]


def test_projects_503_template_is_used_under_asgi(site: Any) -> None:
    loader = "django.template.loaders.locmem.Loader", {"503.html": "<p>{{ detail }}"}
    backend = "django.template.backends.django.DjangoTemplates"
    site.TEMPLATES = [{"BACKEND": backend, "OPTIONS": {"loaders": [loader]}}]
    with inject(unavailable):
        response = async_to_sync(AsyncClient().get)("/later/")
    assert response.status_code == 503
    assert response.content.startswith(b"<p>Nothing was saved")


def test_example_middleware_in_the_docs_works(site: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs/ref/exceptions.md").read_text()
    (code,) = re.findall(r"```python\n(# myproject/middleware\.py\n.*?)```", page, re.DOTALL)
    asked: list[tuple[str, str]] = []
    tasks: Any = ModuleType("myproject.tasks")
    tasks.find_out = SimpleNamespace(delay=lambda *args: asked.append(args))
    middleware = ModuleType("myproject.middleware")
    for module in (ModuleType("myproject"), tasks, middleware):
        monkeypatch.setitem(sys.modules, module.__name__, module)
    exec(code, vars(middleware))
    site.MIDDLEWARE = ["myproject.middleware.FindOutMiddleware"]
    with inject(uncertain, applied=True):
        assert Client().get("/write/").status_code == 504
    ((token, where),) = asked
    assert (where, resolve(token)) == ("/write/", True)
