"""The exact throttles for REST framework, and the check that recommends them."""

from types import SimpleNamespace

import pytest
from django.urls import include, path
from rest_framework import throttling as stock
from rest_framework.views import APIView

from raftdjango.cache import throttling
from raftdjango.checks import check_throttles
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.testing.faults import inject, unavailable

pytestmark = [pytest.mark.extended, pytest.mark.django_db(databases=["default", "other"])]


@pytest.fixture(params=["AnonRateThrottle", "UserRateThrottle", "ScopedRateThrottle"])
def is_allowed(request, rf, clock):
    class Throttle(getattr(throttling, request.param)):
        THROTTLE_RATES = dict.fromkeys(["anon", "user", "search"], "2/min")
        timer = clock.time

    visit = rf.get("/")
    visit.user = None
    return lambda: Throttle().allow_request(visit, SimpleNamespace(throttle_scope="search"))


def test_the_limit_holds_even_if_every_read_is_stale(cache, is_allowed, clock, monkeypatch):
    monkeypatch.setattr(cache, "get", lambda key, default: default)
    assert is_allowed()
    clock.seconds += 30
    assert [is_allowed(), is_allowed()] == [True, False]
    clock.seconds += 30
    assert [is_allowed(), is_allowed()] == [True, False]


def test_a_request_that_cannot_be_counted_is_not_allowed(cache, is_allowed):
    assert is_allowed()
    with inject(unavailable, times=None, using="other"), pytest.raises(ClusterUnavailable):
        is_allowed()
    assert [is_allowed(), is_allowed()] == [True, False]


def test_another_cache_backend_works(is_allowed):
    stock.SimpleRateThrottle.cache.clear()
    assert [is_allowed() for _ in range(3)] == [True, True, False]


def test_the_check_names_each_inexact_throttle(cache, settings):
    class View(APIView):
        throttle_classes = [stock.AnonRateThrottle, stock.BaseThrottle, throttling.UserRateThrottle]

    nested = [path("", View.as_view(throttle_classes=[stock.ScopedRateThrottle]))]
    settings.ROOT_URLCONF = (path("a", View.as_view()), path("b", include(nested)))
    first, second = check_throttles()
    assert "rest_framework.throttling.AnonRateThrottle" in first.msg
    assert "rest_framework.throttling.ScopedRateThrottle" in second.msg
    settings.CACHES = {"default": {"BACKEND": "django.core.cache.backends.dummy.DummyCache"}}
    assert check_throttles() == []
