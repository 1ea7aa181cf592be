"""A machine that misses a session must not delete its cookie, which would end it everywhere."""

import pytest
from django.contrib.sessions.models import Session
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from raftdjango.consistency import bounded, local
from raftdjango.testing.faults import failed_wait, inject, lag
from tests.support.flushing import dropping_new_objects

pytestmark = [
    pytest.mark.urls(__name__),
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
]


def log_in(request):
    request.session["name"] = "ada"
    return HttpResponse()


def log_out(request):
    request.session.flush()
    return HttpResponse()


def greet(request):
    return HttpResponse(request.session.get("name", "stranger"))


urlpatterns = [
    path("in", log_in),
    path("out", local()(log_out)),
    path("greet", greet),
    path("local", local()(greet)),
    path("bounded", bounded(3600)(greet)),
]


@pytest.fixture
def client(settings):
    settings.MIDDLEWARE = ["django.contrib.sessions.middleware.SessionMiddleware"]
    return Client(raise_request_exception=False)


@pytest.mark.parametrize("url", ["/local", "/bounded"])
def test_stale_view_keeps_the_cookie(client, url):
    with lag():
        client.post("/in")
        response = client.get(url)
        assert (response.content, response["Vary"]) == (b"stranger", "Cookie")
        assert client.get("/greet").content == b"ada"


def test_project_that_reads_locally_keeps_the_cookie(client, settings):
    settings.RAFTDJANGO = {**settings.RAFTDJANGO, "DEFAULT_CONSISTENCY": "local"}
    with lag():
        client.post("/in")
        assert client.get("/greet").content == b"stranger"
    assert client.get("/greet").content == b"ada"


def test_cache_engine_does_not_mistake_an_outage_for_a_logout(client, settings):
    settings.CACHES = {
        "default": {"BACKEND": "raftdjango.cache.ReplicatedCache", "LOCATION": "other"}
    }
    settings.SESSION_ENGINE = "django.contrib.sessions.backends.cache"
    with dropping_new_objects("other"):
        client.post("/in")
        with inject(failed_wait, using="other", times=None):
            assert client.get("/greet").status_code == 503
        assert client.get("/greet").content == b"ada"


@pytest.mark.parametrize("url", ["/greet", "/local"])
def test_cookie_of_an_ended_session_is_deleted(client, url):
    client.post("/in")
    Session.objects.all().delete()
    assert client.get(url).cookies["sessionid"].value == ""


def test_logout_deletes_the_cookie(client):
    client.post("/in")
    with local():
        assert client.post("/out").cookies["sessionid"].value == ""
