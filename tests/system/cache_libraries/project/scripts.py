"""The functions that the test runs in the site's application processes."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from constance import config
from django.conf import settings
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.checks import run_checks
from django.db import transaction
from PIL import Image
from sorl.thumbnail import default
from sorl.thumbnail.images import ImageFile
from waffle.models import Switch

from tests.support.waiting import TIMEOUT_S
from tests.system.cache_libraries.servers import serve

__all__ = ["serve"]


def publish(number):
    """Write a number through each library, which then invalidates its cached value."""
    if not User.objects.update(first_name=str(number)):
        User.objects.create(username="ann", first_name=str(number))
    Switch.objects.update_or_create(name="sale", defaults={"note": str(number)})
    config.PRICE = number
    settings.MEDIA_ROOT.mkdir(exist_ok=True)
    Image.new("RGB", (number, number)).save(settings.MEDIA_ROOT / "photo.png")
    default.kvstore.set(ImageFile("photo.png", default.storage))


def create_user_twice(last_name, miss_is_cached):
    """Race two calls of `get_or_create()`, and return the number of rows.

    The loser continues after the winner's commit, but before django-cachalot's invalidation.
    """
    has_committed = threading.Event()
    loser_is_done = threading.Event()

    @transaction.atomic
    def win():
        User.objects.create(username=f"{last_name}-winner", last_name=last_name)
        transaction.on_commit(has_committed.set)
        transaction.on_commit(lambda: loser_is_done.wait(TIMEOUT_S))

    def be_overtaken():
        pool.submit(win)
        assert has_committed.wait(TIMEOUT_S)
        return f"{last_name}-loser"

    with ThreadPoolExecutor(1) as pool:
        try:
            if miss_is_cached:
                with suppress(User.DoesNotExist):
                    User.objects.get(last_name=last_name)
            username = be_overtaken() if miss_is_cached else be_overtaken
            User.objects.get_or_create(last_name=last_name, defaults={"username": username})
        finally:
            loser_is_done.set()
    return User.objects.filter(last_name=last_name).count()


def call(method, *arguments):
    return getattr(cache, method)(*arguments)


def check_ids():
    return [message.id for message in run_checks(include_deployment_checks=True)]


def count_under_a_lock(rounds):
    for _ in range(rounds):
        with cache.lock("counting", sleep=0.01):
            cache.set("count", cache.get("count", 0) + 1)


def count_in_async_code_around_a_fork():
    async def increment():
        return cache.incr("forks", ignore_key_check=True)

    asyncio.run(increment())
    child = os.fork()
    if child == 0:
        try:
            # Kill the child if it hangs waiting for a thread that exists only in the parent.
            signal.alarm(60)
            asyncio.run(increment())
        finally:
            os._exit(0)
    os.waitpid(child, 0)
    return asyncio.run(increment())
