"""Writes and wake-ups work under gevent and eventlet, which `make test-lowest` installs."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.support.harness import Cluster

pytestmark = pytest.mark.cluster

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
SITE = """
import sys, threading, time
import django
django.setup()
from django.db import connection, transaction
from raftdjango.events import wakeups, watching
from tests.support.project.models import Item

def serve(number):
    for turn in range(3):
        Item.objects.create(name=f"{sys.argv[1]} single {number} {turn}")
        with transaction.atomic():
            count = Item.objects.filter(name__startswith=f"{sys.argv[1]} block").count()
            time.sleep(0.001)  # Other green threads run meanwhile.
            Item.objects.create(name=f"{sys.argv[1]} block {count}")
        connection.close()

def count_pushed_changes():
    wakeups.POLL_INTERVAL_S = wakeups.SLOW_POLL_INTERVAL_S = watching.CHECK_INTERVAL_S = 3600
    for _ in range(60):
        next(changes)

changes = watching.watch(Item)
threads = [threading.Thread(target=count_pushed_changes)]
threads += [threading.Thread(target=serve, args=[number]) for number in range(10)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
print(Item.objects.filter(name__startswith=sys.argv[1]).count())
"""


@pytest.mark.parametrize("library", PATCHES)
def test_green_threads_write_concurrently(shared: Cluster, library: str) -> None:
    name = shared.followers()[0]
    done = subprocess.run(
        [sys.executable, "-c", PATCHES[library] + SITE, library],
        env=shared.environment(name),
        cwd=shared.roots[name],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout == "60\n", done.stderr[-3000:]
