"""Allows async code to send tasks, as it can with other brokers.

Sending a task queries the database, which Django forbids in a thread that runs an event loop.
"""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial, wraps
from typing import TYPE_CHECKING, ParamSpec

from django.db import connections

from raftdjango.backends.node_client.event_loops import blocking_event_loop

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")


def outside_event_loop(function: Callable[P, None]) -> Callable[P, None]:
    """Decorate a function to run in a separate thread when it is called from an event loop.

    The caller blocks until the function returns.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        if asyncio._get_running_loop() is None or os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
            function(*args, **kwargs)
            return
        context = copy_context()
        with blocking_event_loop(), ThreadPoolExecutor(1) as executor:
            future = executor.submit(context.run, partial(function, *args, **kwargs))
            executor.submit(connections.close_all)
        future.result()

    return call
