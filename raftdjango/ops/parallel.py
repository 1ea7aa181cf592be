"""Thread helpers for sending requests to several members concurrently."""

from __future__ import annotations

from concurrent.futures import Future
from threading import Thread
from typing import TYPE_CHECKING, TypeVar

from raftdjango.backends.node_client.consistency_scopes import unchecked

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

T = TypeVar("T")
R = TypeVar("R")


def map_in_threads(function: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call `function` for each item in a separate thread, and return the results in order.

    Daemon threads are used so that Ctrl-C exits the process immediately. A thread pool would block
    the exit while it waits for an unresponsive member.
    """
    return [future.result() for future in start_threads(function, items)]


def start_threads(function: Callable[[T], R], items: Iterable[T]) -> list[Future[R]]:
    """Start a daemon thread that calls `function` for each item, and return the futures."""

    @unchecked()
    def run(future: Future[R], item: T) -> None:
        try:
            future.set_result(function(item))
        except BaseException as error:
            future.set_exception(error)

    futures = []
    for item in items:
        future = Future[R]()
        futures.append(future)
        Thread(target=run, args=(future, item), daemon=True).start()
    return futures
