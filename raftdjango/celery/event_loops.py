"""Lets async code send tasks, as with other brokers. Django refuses queries in a loop's thread."""

from __future__ import annotations

import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial, wraps
from typing import TYPE_CHECKING, ParamSpec

from django.db import connections

if TYPE_CHECKING:
    from collections.abc import Callable

P = ParamSpec("P")


def outside_event_loop(function: Callable[P, None]) -> Callable[P, None]:
    """Have a function run in another thread if Django would refuse its queries in this one."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> None:
        if asyncio._get_running_loop() is None or os.environ.get("DJANGO_ALLOW_ASYNC_UNSAFE"):
            function(*args, **kwargs)
            return
        with ThreadPoolExecutor(1) as thread:
            done = thread.submit(copy_context().run, partial(function, *args, **kwargs))
            thread.submit(connections.close_all)
        done.result()

    return call
