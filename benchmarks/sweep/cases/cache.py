"""The cache, and the parts of Django that use it."""

from __future__ import annotations

import asyncio
import random

from asgiref.sync import async_to_sync
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import cache
from django.http import HttpRequest, HttpResponse
from django.test import Client, override_settings
from django.urls import path
from django.views.decorators.cache import cache_page

from benchmarks.sweep.case import REPLICATED_REDIS, case, timed

VALUE = bytes(500)


def cache_case(title: str, size: int):
    return case("Cache", title, size=size, baseline=REPLICATED_REDIS)


def missing_keys(count: int) -> list[str]:
    cache.clear()
    return [f"key:{number}" for number in range(count)]


def stored_keys(count: int, value: object = VALUE) -> list[str]:
    keys = missing_keys(count)
    cache.set_many(dict.fromkeys(keys, value))
    return keys


def count_values(keys: list[str]) -> int:
    return list(cache.get_many(keys).values()).count(VALUE)


@cache_case("{size} calls of `get()`", 50)
def get(size):
    keys = stored_keys(size)
    with timed():
        return sum(cache.get(key) == VALUE for key in keys)


@cache_case("{size} calls of `set()`", 10)
def set_each(size):
    keys = missing_keys(size)
    with timed():
        for key in keys:
            cache.set(key, VALUE)
    return count_values(keys)


@cache_case("{size} calls of `add()`", 10)
def add(size):
    keys = missing_keys(size)
    with timed():
        return sum(cache.add(key, VALUE) for key in keys)


@cache_case("{size} calls of `incr()`", 10)
def incr(size):
    (key,) = stored_keys(1, 0)
    with timed():
        return [cache.incr(key) for _ in range(size)]


@cache_case("{size} calls of `touch()`", 10)
def touch(size):
    keys = stored_keys(size)
    with timed():
        return sum(cache.touch(key, 600) for key in keys)


@cache_case("{size} calls of `get_or_set()` that miss", 10)
def get_or_set(size):
    keys = missing_keys(size)
    with timed():
        return sum(cache.get_or_set(key, VALUE) == VALUE for key in keys)


@cache_case("`get_many()` of {size} keys", 200)
def get_many(size):
    keys = stored_keys(size)
    with timed():
        return count_values(keys)


@cache_case("`set_many()` of {size} keys", 200)
def set_many(size):
    keys = missing_keys(size)
    with timed():
        cache.set_many(dict.fromkeys(keys, VALUE))
    return count_values(keys)


@cache_case("`delete_many()` of {size} keys", 200)
def delete_many(size):
    keys = stored_keys(size)
    with timed():
        cache.delete_many(keys)
    return count_values(keys)


@cache_case("`clear()` of {size} keys", 200)
def clear(size):
    keys = stored_keys(size)
    with timed():
        cache.clear()
    return count_values(keys)


@cache_case("`set()` and `get()` of {size} KiB", 200)
def large_value(size):
    (key,) = missing_keys(1)
    value = random.Random(size).randbytes(1024 * size)
    with timed():
        cache.set(key, value)
        return cache.get(key) == value


@cache_case("{size} concurrent calls of `aset()` and `aget()`", 10)
def asynchronous(size):
    async def store_and_read(key: str) -> bool:
        await cache.aset(key, VALUE)
        return await cache.aget(key) == VALUE

    async def run_all() -> int:
        return sum(await asyncio.gather(*map(store_and_read, keys)))

    keys = missing_keys(size)
    with timed():
        return async_to_sync(run_all)()


@cache_page(600)
def cached_page(request: HttpRequest, number: int) -> HttpResponse:
    return HttpResponse(f"<p>Page {number}</p>" * 1000)


def count_visits(request: HttpRequest) -> HttpResponse:
    request.session["visits"] = request.session.get("visits", 0) + 1
    return HttpResponse(request.session["visits"])


urlpatterns = [path("pages/<int:number>", cached_page), path("visits", count_visits)]


@cache_case("`cache_page`: {size} pages, each missed once and found nine times", 2)
@override_settings(ROOT_URLCONF=__name__)
def pages(size):
    cache.clear()
    client = Client()
    with timed():
        responses = [client.get(f"/pages/{number // 10}") for number in range(10 * size)]
    return [(len(response.content), "Age" in response) for response in responses]


@cache_case("{size} requests that change a session in the cache", 5)
@override_settings(ROOT_URLCONF=__name__, SESSION_ENGINE=SessionStore.__module__)
def sessions(size):
    client = Client()
    client.get("/visits")
    with timed():
        return [client.get("/visits").content for _ in range(size)]
