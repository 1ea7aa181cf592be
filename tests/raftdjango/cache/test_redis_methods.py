"""The methods that come from django-redis. Most tests also run on django-redis itself."""

import pickle
import random
from datetime import UTC, datetime, timedelta

import pytest
import redis
from django.core.cache import caches
from django.db import transaction
from django_redis.cache import RedisCache

from raftdjango.cache import LockError, LockNotOwnedError, ReplicatedCache, redis_methods
from raftdjango.cache.redis_methods import KeyPattern
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.testing.faults import inject, unavailable, uncertain
from tests.raftdjango.cache.event_loop import on_a_loop
from tests.support.harness.servers import running_redis

pytestmark = [pytest.mark.extended, pytest.mark.django_db(databases=["default", "other"])]
needs_redis = pytest.mark.needs("redis-server")

DAY = 86_400


@pytest.fixture(scope="module")
def redis_url(tmp_path_factory):
    with running_redis(tmp_path_factory.mktemp("redis")) as url:
        yield url


@pytest.fixture
def redis_client(redis_url):
    client = RedisCache(redis_url, {}).client.get_client()
    client.flushdb()
    yield client
    client.connection_pool.disconnect()


@pytest.fixture(params=["raftdjango", pytest.param("redis", marks=needs_redis)])
def make_cache(request):
    if request.param == "raftdjango":
        return lambda **settings: ReplicatedCache("other", settings)
    request.getfixturevalue("redis_client")
    return lambda **settings: RedisCache(request.getfixturevalue("redis_url"), settings)


def days_left(cache, key):
    assert round(cache.pttl(key) / 1000 / DAY) == round(cache.ttl(key) / DAY)
    return round(cache.ttl(key) / DAY)


@needs_redis
def test_random_patterns_match_the_same_keys_as_on_redis(redis_client):
    def text(alphabet, length_max):
        return "".join(random.choices(alphabet, k=random.randint(1, length_max)))

    keys = {text("abcA-^![]\\*?\n", 3) for _ in range(200)}
    redis_client.mset(dict.fromkeys(keys, 1))
    for _ in range(2000):
        source = text("abc--^![[]]\\**?", 7)
        pattern = KeyPattern(source)
        found = {key for key in keys if key.startswith(pattern.prefix) and pattern.matches(key)}
        assert found == {key.decode() for key in redis_client.keys(source)}, source


def test_a_pattern_with_many_asterisks_finishes():
    assert not KeyPattern("a*" * 50 + "b").matches("a" * 200)


def test_patterns_respect_prefixes_and_versions(make_cache, monkeypatch):
    monkeypatch.setattr(redis_methods, "SCAN_ROWS", 2)
    cache = make_cache(KEY_PREFIX="s*")
    neighbor = make_cache(KEY_PREFIX="site")
    assert cache.keys("*") == []
    cache.set_many(dict.fromkeys(["a:1", "a:2", "a:22", "a:é", "A:1", "b"], 1))
    cache.set("a:3", 1, version=2)
    neighbor.set("a:4", 1)
    assert sorted(cache.keys("a:?")) == ["a:1", "a:2"]
    assert sorted(on_a_loop(cache.keys, "a:??")) == ["a:22", "a:é"]
    assert list(cache.iter_keys("*", itersize=10, version=2)) == ["a:3"]
    assert cache.delete_pattern("a:*", itersize=10) == 4
    assert sorted(cache.keys("*")) == ["A:1", "b"]
    assert cache.delete_pattern("*", version=2) == 1
    assert cache.delete_pattern("*", prefix="site") == 1
    assert neighbor.delete_pattern("*") == 0


def test_custom_key_functions(make_cache):
    cache = make_cache(
        KEY_FUNCTION=lambda key, prefix, version: f"{version}#{key}",
        REVERSE_KEY_FUNCTION=lambda key: key.partition("#")[2],
    )
    cache.set("a:b", 1)
    assert cache.keys("a*") == ["a:b"]


def test_keys_omits_expired_entries_and_a_prefix_that_contains_a_colon(clock):
    cache = ReplicatedCache("other", {"KEY_PREFIX": "my:site"})
    cache.set("short", 1, 5)
    cache.set("long", 1, 8)
    clock.seconds += 5.25
    assert cache.keys("*") == ["long"]
    assert (cache.ttl("short"), cache.ttl("long"), cache.pttl("long")) == (0, 3, 2750)


def test_expiry(make_cache):
    cache = make_cache()
    later = datetime.now(UTC) + timedelta(days=2)
    assert (cache.ttl("key"), cache.pttl("key"), cache.persist("key")) == (0, 0, False)
    cache.set("key", 1, None)
    for method, argument in [
        (cache.expire, 2 * DAY),
        (cache.expire, timedelta(days=2)),
        (cache.pexpire, 2000 * DAY),
        (cache.pexpire, timedelta(days=2)),
        (cache.expire_at, later),
        (cache.expire_at, int(later.timestamp())),
        (cache.pexpire_at, later),
        (cache.pexpire_at, 1000 * int(later.timestamp())),
    ]:
        assert (cache.ttl("key"), cache.pttl("key"), cache.persist("key")) == (None, None, False)
        assert (method("key", argument), method("key", argument, version=2)) == (True, False)
        assert days_left(cache, "key") == 2
        assert cache.persist("key") is True
    assert cache.expire("key", 0) is True
    assert "key" not in cache


def test_conditional_writes(make_cache):
    cache = make_cache()
    assert cache.set("key", 1, xx=True) is False
    assert cache.set("key", 2, 0, nx=True) is True
    assert cache.set("key", 3, nx=True) is True
    assert cache.set("key", 4, 0, nx=True) is False
    assert cache.get("key") == 3
    assert cache.set("key", 5, DAY, xx=True) is True
    assert (cache.get("key"), days_left(cache, "key")) == (5, 1)
    assert [cache.incr("new", 2, ignore_key_check=True) for _ in range(2)] == [2, 4]
    assert cache.ttl("new") is None


def test_a_lock_has_one_owner(make_cache):
    cache = make_cache()
    rival = cache.lock("job", sleep=0.001, blocking_timeout=0.01)
    with cache.lock("job") as lock, cache.lock("job", version=2):
        assert (lock.owned(), rival.owned(), rival.locked()) == (True, False, True)
        assert (cache.keys("*"), cache.ttl("job")) == (["job"], None)
        assert not lock.acquire(blocking=False)
        for misuse in (rival.__enter__, rival.release, lock.reacquire):
            with pytest.raises(redis.exceptions.LockError):
                misuse()
    assert not lock.locked()
    assert on_a_loop(lambda: rival.acquire(token="task 7"))
    cache.lock("job").do_release("task 7")
    assert not lock.locked()


def test_a_lock_can_be_extended_until_it_is_lost(make_cache):
    cache = make_cache()
    lock = cache.lock("job", timeout=DAY, thread_local=False)
    assert on_a_loop(lock.acquire)
    assert (lock.extend(DAY), days_left(cache, "job")) == (True, 2)
    assert (lock.extend(5 * DAY, replace_ttl=True), days_left(cache, "job")) == (True, 5)
    assert (lock.reacquire(), days_left(cache, "job")) == (True, 1)
    assert cache.delete("job")
    with cache.lock("job"):
        for method in (lock.reacquire, lock.release):
            with pytest.raises(redis.exceptions.LockNotOwnedError):
                method()


def test_an_expired_lock_raises_an_error_that_can_be_pickled(cache, clock):
    with pytest.raises(LockError) as raised, cache.lock("job", timeout=5):
        clock.seconds += 5
    assert isinstance(pickle.loads(pickle.dumps(raised.value)), LockNotOwnedError)


def test_a_lock_is_not_evicted(cache, clock):
    small = caches["small"]
    with small.lock("job", timeout=DAY) as lock:
        lock.extend(DAY)
        for number in range(100):
            clock.seconds += 1
            small.set(number, bytes(850))
        assert 0 not in small


def test_a_lock_must_be_acquired_before_a_transaction_on_the_caches_database(cache):
    with transaction.atomic("other"), pytest.raises(transaction.TransactionManagementError):
        cache.lock("job").acquire()
    with transaction.atomic(), cache.lock("job"), transaction.atomic("other"):
        pass


def test_a_lock_can_be_released_after_an_outage(cache):
    lock = cache.lock("job")
    with inject(uncertain, applied=True, using="other"), pytest.raises(CommitUncertain):
        lock.acquire()
    with inject(unavailable, using="other"), pytest.raises(ClusterUnavailable):
        lock.release()
    lock.release()
    assert not lock.locked()
