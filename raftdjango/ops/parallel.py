"""Asks several members at the same time."""

from __future__ import annotations

from concurrent.futures import Future
from threading import Thread
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

Member = TypeVar("Member")
Answer = TypeVar("Answer")


def at_once(ask: Callable[[Member], Answer], members: Iterable[Member]) -> list[Answer]:
    """What `ask` gives for each, in their order.

    After Ctrl-C the process ends without waiting for a member that is silent, as it would with a pool.
    """

    def run(future: Future[Answer], member: Member) -> None:
        try:
            future.set_result(ask(member))
        except BaseException as error:
            future.set_exception(error)

    futures = []
    for member in members:
        futures.append(future := Future[Answer]())
        Thread(target=run, args=(future, member), daemon=True).start()
    return [future.result() for future in futures]
