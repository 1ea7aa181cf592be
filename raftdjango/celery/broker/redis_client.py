"""Supports apps that assume a Redis broker, and read queue lengths through `channel.client`."""

from __future__ import annotations

from typing import NoReturn

from django.db import Error

from raftdjango.celery.broker import queues
from raftdjango.events.sources import local_database
from raftdjango.formats.sql.schema import has_table


class RedisClient:
    """Provides the Redis commands that health checks use."""

    def __init__(self, using: str) -> None:
        self._using = using

    def llen(self, name: str | bytes) -> int:
        """Return the number of due tasks in a queue that no worker has prefetched.

        As with Redis, tasks that are waiting for their ETA don't count as a backlog.
        """
        queue = name.decode() if isinstance(name, bytes) else name
        try:
            with local_database(self._using) as database:
                if not has_table(database, queues.TABLE):
                    return 0  # System checks run before `migrate` has created the table.
            return queues.count_due(self._using, queue)
        except Error as error:
            # Callers expect an `OSError` from an unavailable broker. In a system check, any other
            # exception would also abort the commands that repair the database.
            raise ConnectionError(
                f"The Celery queues in the database {self._using!r} cannot be read: {error}"
            ) from error

    def ping(self) -> bool:
        """Return True, or raise `ConnectionError` if the queues cannot be read."""
        self.llen("")
        return True

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"The raftdjango:// broker does not support the Redis command {name!r}. Its client "
            "provides only llen() and ping(). To list or cancel tasks, run: celery queues"
        )
