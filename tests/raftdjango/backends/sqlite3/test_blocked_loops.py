"""A lock holder yields to a blocked event loop only if it is itself waiting for that loop."""

from __future__ import annotations

import asyncio
import threading

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import transaction

from raftdjango.backends.node_client import event_loops
from raftdjango.celery.event_loops import outside_event_loop
from tests.support.backend.block_support import beside, create, has_lock, names, until_wanted
from tests.support.backend.yielding import await_watchdog

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def _no_delay(monkeypatch):
    monkeypatch.setattr(event_loops, "DEADLOCK_S", 0)


async def send_task():
    outside_event_loop(create)("task")


def run_with_asyncio():
    asyncio.run(send_task())


@pytest.mark.parametrize("run", [async_to_sync(send_task), run_with_asyncio])
def test_transaction_can_call_async_code_that_sends_a_task(run):
    with transaction.atomic():
        create("order")
        run()
    assert sorted(names()) == ["order", "task"]


def test_transaction_that_needs_the_servers_blocked_loop_yields():
    async def notify():
        await send_task()

    def view():
        with transaction.atomic():
            create("order")
            async_to_sync(notify)()

    def serve():
        asyncio.run(sync_to_async(view)())

    with beside(serve) as server:
        server.result(20)
    assert sorted(names()) == ["order", "task"]


def test_view_below_async_middleware_keeps_the_lock_during_its_payment():
    def view():
        with transaction.atomic():
            create("order")
            other_request = threading.Thread(target=run_with_asyncio)
            other_request.start()
            until_wanted()
            await_watchdog()
            assert has_lock()
        other_request.join()

    async def middleware():
        await sync_to_async(view)()

    async_to_sync(middleware)()


def test_async_payment_keeps_the_lock_while_another_threads_loop_is_blocked():
    other_request = threading.Thread(target=async_to_sync(send_task))
    holder_id = threading.get_ident()

    async def pay():
        other_request.start()
        await sync_to_async(until_wanted)()
        assert not event_loops.waits_for_blocked_loop(holder_id)

    with transaction.atomic():
        create("order")
        async_to_sync(pay)()
    other_request.join()
