"""Tests of writes, wake-ups and warnings under gevent and eventlet.

`make test-lowest` installs both libraries.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster

pytestmark = pytest.mark.cluster

SETTINGS = STEADY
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
    global changes_seen
    wakeups.POLL_INTERVAL_S = wakeups.SLOW_POLL_INTERVAL_S = watching.CHECK_INTERVAL_S = 3600
    changes_seen = len([next(changes) for _ in range(60)])

changes = watching.watch(Item)
watcher = threading.Thread(target=count_pushed_changes, daemon=True)
writers = [threading.Thread(target=serve, args=[number]) for number in range(10)]
for thread in [watcher, *writers]:
    thread.start()
for thread in writers:
    thread.join()
# If a writer has failed, the watcher would wait forever for its changes.
assert Item.objects.filter(name__startswith=sys.argv[1]).count() == 60
watcher.join()
print(changes_seen)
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


SLOW_CHECKOUT = """
import logging, sys, threading
import django
django.setup()
from django.db import transaction
from raftdjango.backends.sqlite3.idle import sampler
from raftdjango.backends.node_client.callers import current_caller
from tests.support.project.models import Item

sampler.RELEASE_TIMEOUT_S = 0
logged = threading.Event()

class Handler(logging.Handler):
    def emit(self, record):
        print(record.getMessage())
        logged.set()

@transaction.atomic
def checkout():
    current_caller.set("view POST /checkout")
    Item.objects.create(name=f"checkout with {sys.argv[1]}")
    logged.wait(60)

sampler.logger.addHandler(Handler())
thread = threading.Thread(target=checkout)
thread.start()
thread.join()
"""


@pytest.mark.parametrize("library", PATCHES)
def test_the_idle_line_of_a_green_thread_is_logged(
    shared: Cluster, library: str, tmp_path: Path
) -> None:
    source = PATCHES[library] + SLOW_CHECKOUT
    script = tmp_path / "shop.py"
    script.write_text(source)
    name = shared.followers()[0]
    environment = shared.environment(name)
    environment["PYTHONPATH"] = f"{shared.roots[name]}:{environment.get('PYTHONPATH', '')}"
    output = subprocess.check_output([sys.executable, script, library], env=environment, text=True)
    line_number = source.splitlines().index("    logged.wait(60)") + 1
    assert f" at shop.py:{line_number} in checkout " in output
