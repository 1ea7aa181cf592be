"""Worker scripts for the tests of waits."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from channels.layers import get_channel_layer
from django.db import transaction
from django.test import Client

from raftdjango.consistency import local
from raftdjango.models import LockPlace
from tests.support.project.models import Item
from tests.support.shop.notes import note
from tests.support.shop.scripts import *  # noqa: F403
from tests.support.waiting import TIMEOUT_S, wait_until

ORDER_INTERVAL_S = 0.1


def listen() -> None:
    """Wait for a message on a normal channel and in a group, as idle consumers do."""

    async def receive() -> None:
        layer = get_channel_layer()
        channel = await layer.new_channel()
        await layer.group_add("chat", channel)
        note("listening")
        await asyncio.gather(layer.receive(channel), layer.receive("jobs"))

    asyncio.run(receive())


def check_health() -> int:
    return Client().get("/raft/health").status_code


def has_scheduler() -> bool:
    with local():
        return LockPlace.objects.filter(lock="celery beat").exists()


def order_until(stop_file: str, prefix: str) -> list[str]:
    """Request pages until the file exists, and return the names of the orders."""
    client = Client()
    names = []
    while not Path(stop_file).exists():
        names.append(f"{prefix}-{len(names)}")
        for request in (client.get, client.post):
            response = request(f"/orders/{names[-1]}")
            assert response.status_code == 200, response.content
        time.sleep(ORDER_INTERVAL_S)
    return names


def read_beside_a_transaction(go_file: str) -> list[int]:
    """Hold the write lock while a thread and a subprocess read, and return their results."""
    code = f"from {Item.__module__} import Item; print(Item.objects.filter(name='open').count())"
    shell = [sys.executable, "-m", "django", "shell", "--verbosity=0", "-c", code]
    with transaction.atomic(), ThreadPoolExecutor(1) as executor:
        Item.objects.create(name="open")
        note("holding")
        wait_until(Path(go_file).exists, "the test")
        in_thread = executor.submit(Item.objects.filter(name="open").count).result(TIMEOUT_S)
        return [in_thread, int(subprocess.check_output(shell, timeout=TIMEOUT_S))]


def get_order() -> int:
    return Client(raise_request_exception=False).get("/orders/first").status_code
