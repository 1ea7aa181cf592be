"""A Django cache backend that stores its entries in a replicated database.

* `backend.py` implements Django's cache API.
* `failures.py` decides which failures are hidden from the caller.
* `event_loop.py` moves the queries of async callers to another thread.
* `database.py` runs reads and transactions on the cache's database.
* `tables.py` defines the tables, tracks their size and evicts entries.
* `sessions.py` recognizes the keys of sessions, which need stricter handling.
* `options.py` validates `LOCATION` and `OPTIONS`.
"""

from raftdjango.cache.backend import ReplicatedCache, ValueTooLarge

__all__ = ["ReplicatedCache", "ValueTooLarge"]
