"""REST framework's own throttles are exact with the replicated cache."""

from types import SimpleNamespace

import pytest
from rest_framework import throttling as stock

from raftdjango.cache import throttling
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.testing.faults import inject, unavailable

pytestmark = [pytest.mark.extended, pytest.mark.django_db(databases=["default", "other"])]


@pytest.fixture(params=["AnonRateThrottle", "UserRateThrottle", "ScopedRateThrottle"])
def is_allowed(request, rf, clock):
    class Throttle(getattr(stock, request.param)):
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


def test_a_subclass_can_allow_a_request_above_the_limit(cache, rf):
    class Lenient(throttling.SimpleRateThrottle):
        rate = "1/min"

        def get_cache_key(self, request, view):
            return "lenient"

        def throttle_failure(self):
            return self.throttle_success()

    assert [Lenient().allow_request(rf.get("/"), None) for _ in range(3)] == [True] * 3
