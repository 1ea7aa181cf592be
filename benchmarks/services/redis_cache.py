"""Django's cache backend for Redis, changed so that each write waits for a replica."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from django.core.cache.backends.redis import RedisCache


def _waiting_for_replica(write: Callable[..., Any]) -> Callable[..., Any]:
    def write_and_wait(self: RedisCache, *args: Any, **kwargs: Any) -> Any:
        result = write(self, *args, **kwargs)
        # WAIT covers the writes of its own connection, and a single thread reuses one connection.
        assert self._cache.get_client(write=True).wait(1, 0) >= 1
        return result

    return write_and_wait


class ReplicatedRedisCache(RedisCache):
    """Waits after each write until a replica has received it."""

    add = _waiting_for_replica(RedisCache.add)
    set = _waiting_for_replica(RedisCache.set)
    set_many = _waiting_for_replica(RedisCache.set_many)
    incr = _waiting_for_replica(RedisCache.incr)
    touch = _waiting_for_replica(RedisCache.touch)
    delete = _waiting_for_replica(RedisCache.delete)
    delete_many = _waiting_for_replica(RedisCache.delete_many)
    clear = _waiting_for_replica(RedisCache.clear)

    @contextmanager
    def lock(self, name: str) -> Iterator[None]:
        """Hold redis-py's lock. Both the acquisition and the release wait for a replica."""
        client = self._cache.get_client(write=True)
        with client.lock(name, timeout=15):
            client.wait(1, 0)
            yield
        client.wait(1, 0)
