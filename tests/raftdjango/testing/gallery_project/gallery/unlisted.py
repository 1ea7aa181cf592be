"""Tests that do not list the extra databases."""

import multiprocessing
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

from celery import Celery
from channels.layers import get_channel_layer
from django import test
from django.conf import settings
from django.core.cache import cache
from django.db import connections

from gallery.models import Picture
from gallery.views import assert_written, write, write_in_child
from raftdjango.celery.models import QueuedTask

cache.set("imported", 1)


class Common:
    def test_request(self):
        self.client.get("/")
        assert_written()

    def test_entries_from_before_the_tests_are_restored(self):
        assert cache.get("imported") == 1
        cache.clear()

    def test_overridden_settings(self):
        with self.settings(CACHES=settings.CACHES, STORAGES=settings.STORAGES):
            write()

    async def test_async_cache(self):
        assert await cache.aadd("test", 1)
        assert cache.incr("test") == 2

    async def test_channel_layer(self):
        layer = get_channel_layer()
        await layer.send("jobs", {"type": self.id()})
        assert await layer.receive("jobs") == {"type": self.id()}
        await layer.close()
        await layer.send("jobs", {"type": "unread"})
        await layer.close()

    def test_broker(self):
        with Celery(broker=settings.CELERY_BROKER_URL, fixups=[]) as app:
            app.send_task("resize")
        assert QueuedTask.objects.using("tasks").count() == 1


class WithThread(Common):
    def test_thread(self):
        write()
        with ThreadPoolExecutor(1) as pool:
            pool.submit(assert_written).result()
            pool.submit(write, "thread").result()
            pool.submit(connections.close_all).result()
        assert_written("thread")


class WithClassData:
    fixtures = ("pictures.json",)

    @classmethod
    def setUpTestData(cls):
        write("class")

    def setUp(self):
        assert_written("class")

    def test_file_from_a_migration(self):
        with self.assertNumQueries(1), Picture.objects.get(pk=9).file as file:
            assert file.read() == b"logo"


class Simple(WithThread, test.SimpleTestCase):
    def test_default_database_is_still_forbidden(self):
        with self.assertRaisesMessage(AssertionError, "not allowed"):
            Picture.objects.count()


class InTransaction(WithThread, WithClassData, test.TestCase):
    pass


class InAnotherTransaction(InTransaction):
    pass


class Live(WithThread, test.LiveServerTestCase):
    def test_server(self):
        urlopen(self.live_server_url).close()
        assert_written()


@test.tag("children")
class Children(test.SimpleTestCase):
    def test_child_processes(self):
        write()
        for method in ("spawn", "forkserver"):
            child = multiprocessing.get_context(method).Process(
                target=write_in_child, args=[method]
            )
            child.start()
            child.join()
            assert_written(method)
