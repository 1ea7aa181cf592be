"""Scripts that application processes run for `test_first_day.py`."""

from __future__ import annotations

import asyncio
import gc
import os
import threading
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.handlers.asgi import ASGIHandler
from django.core.management import call_command
from django.db import connections, transaction
from django.test import Client, override_settings
from django.utils import timezone

from raftdjango.backends.sqlite3 import watchdog
from tests.support.project.models import Item

NOBODY = 65534
URLS = "tests.system.cluster.first_day_urls"


def become_nobody() -> None:
    """Switch to the user `nobody`, and discard the existing connection."""
    watchdog.SLEEP_S_MAX = 0
    # Trigger the lazy imports now, because `nobody` may be unable to read the modules.
    create_in_block("warm")
    timezone.get_default_timezone()
    # While the watchdog reads the database, SQLite would keep the descriptor of the connection that
    # is closed below, and reuse it without checking the file's permissions.
    for thread in threading.enumerate():
        if thread.name == "raftdjango-watchdog":
            thread.join()
    connections.close_all()
    del connections["default"]
    os.setgroups([])
    os.setgid(NOBODY)
    os.setuid(NOBODY)


def create_in_block(name: str) -> None:
    with transaction.atomic():
        Item.objects.create(name=name)


def failure(script: str, *arguments: str) -> tuple[str, str]:
    """Run a script, and return the class name and the message of its exception."""
    try:
        globals()[script](*arguments)
    except Exception as error:
        return type(error).__name__, str(error)
    raise AssertionError(f"{script} did not fail")


def create_plain(name: str) -> None:
    Item.objects.create(name=name)


def update_all() -> None:
    Item.objects.update(value=1)


def ask_status() -> None:
    call_command("raftctl", "status")


def remember(value: str, cookie: str = "") -> tuple[int, str, str, str]:
    """Make a request that writes to its session.

    Return the status code, the `Retry-After` header, the body and the session cookie.
    """
    client = Client(raise_request_exception=False)
    if cookie:
        client.cookies[settings.SESSION_COOKIE_NAME] = cookie
    with override_settings(ROOT_URLCONF=URLS):
        response = client.get(f"/remember/{value}")
    given = client.cookies.get(settings.SESSION_COOKIE_NAME)
    cookie = given.value if given else ""
    return response.status_code, response.get("Retry-After", ""), response.text, cookie


def serve_asgi(at_once: int, rounds: int) -> tuple[list[int], int]:
    """Serve ASGI requests. Return the distinct status codes and the number of open files."""
    connections.settings["default"]["CONN_MAX_AGE"] = None
    handler = ASGIHandler()
    statuses: set[int] = set()

    async def request() -> None:
        body = iter([{"type": "http.request", "body": b""}])

        async def receive() -> Any:
            for message in body:
                return message
            return await asyncio.Event().wait()  # The client never disconnects.

        async def send(message: Any) -> None:
            if message["type"] == "http.response.start":
                statuses.add(message["status"])

        scope = {"type": "http", "method": "GET", "path": "/create", "headers": []}
        await handler(scope, receive, send)

    async def serve() -> None:
        for _ in range(rounds):
            await asyncio.gather(*(request() for _ in range(at_once)))

    # Objects in reference cycles keep their files open until a collection, which may not happen for
    # a long time.
    gc.disable()
    with override_settings(ROOT_URLCONF=URLS):
        asyncio.run(serve())
    return sorted(statuses), len(list(Path("/proc/self/fd").iterdir()))
