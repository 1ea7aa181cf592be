"""A Django cache backend that stores its entries in a replicated database.

* `backend.py` implements Django's cache API.
* `redis_methods.py` adds django-redis's methods, with the help of `locks.py`.
* `throttling.py` makes Django REST framework's throttles exact.
* `cachalot.py` corrects the timing of django-cachalot's invalidations.
* `failures.py` decides which failures are hidden from the caller.
* `known_outages.py` keeps calls from waiting for the same outage again.
* `loading.py` unpickles values, and treats a value that cannot be loaded as a miss.
* `event_loop.py` moves the queries of async callers to another thread.
* `database.py` runs reads and transactions on the cache's database.
* `tables.py` modifies the tables in a transaction, and tracks their size.
* `blind.py` builds the blind writes for `set()`, which are committed in batches.
* `eviction.py` chooses the entries to evict.
* `marks.py` stores each writer's position in the other databases.
* `refills.py` makes readers wait for those positions, and recognizes stale refills.
* `dropped_values.py` logs the values that are not stored for that reason.
* `restores.py` detects that another database has been restored or recovered.
* `sessions.py` recognizes the keys of sessions, which need stricter handling.
* `options.py` validates `LOCATION` and `OPTIONS`.
"""

from raftdjango.cache.backend import ReplicatedCache, ValueTooLarge
from raftdjango.cache.locks import LockError, LockNotOwnedError

__all__ = ["LockError", "LockNotOwnedError", "ReplicatedCache", "ValueTooLarge"]
