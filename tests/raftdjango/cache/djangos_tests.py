"""Django's own tests for cache backends, on `ReplicatedCache`. `test_djangos_tests.py` runs them."""

import time
from unittest import mock

from cache import tests
from django.test import TestCase, TransactionTestCase, override_settings

from raftdjango.cache import tables

CACHES = tests.caches_setting_for_tests(
    BACKEND="raftdjango.cache.ReplicatedCache", exclude={"cull", "zero_cull"}
)


class Replicated(tests.BaseCacheTests):
    # These tests need `MAX_ENTRIES`. Django skips them for Redis and memcached too.
    test_cull = test_zero_cull = test_cull_delete_when_store_empty = None

    def setUp(self):
        """Stop the cache's clock, and let `sleep()` advance it."""
        self.now = tables.now()
        self.enterContext(mock.patch.object(tables, "now", lambda: self.now))
        self.enterContext(mock.patch.object(tests, "time", mock.Mock(wraps=time, sleep=self.sleep)))

    def sleep(self, seconds):
        self.now += seconds


@override_settings(CACHES=CACHES)
class InTestCase(Replicated, TestCase):
    pass


@override_settings(CACHES=CACHES)
class WithCommits(Replicated, TransactionTestCase):
    available_apps = ("cache",)
