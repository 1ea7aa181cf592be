"""The only parts of the project that a real project would not have."""

import json
import threading
import time
import traceback
from pathlib import Path

from django.conf import settings
from django.db import connections
from django.test import override_settings

from raftdjango.exceptions import ClusterUnavailable
from tests.system.workloads.api.project.models import Document
from tests.system.workloads.history import UNEXPECTED

SAMPLE_INTERVAL_S = 0.2

_CONFIGURED = settings.RAFTDJANGO
_loops = []


def configure(overrides):
    """Override keys of `RAFTDJANGO` in this process, which is quicker than restarting it."""
    override_settings(RAFTDJANGO=_CONFIGURED | overrides).enable()


def read_every_database(_):
    for connection in connections.all():
        with connection.cursor() as cursor:
            cursor.execute("SELECT count(*) FROM sqlite_master")


def start_loop(options):
    stop = threading.Event()
    thread = threading.Thread(target=_loop, args=[stop], kwargs=options, daemon=True)
    thread.start()
    _loops.append((stop, thread))


def stop_loop(_):
    stop, thread = _loops.pop()
    stop.set()
    thread.join()


def _loop(stop, name, output):
    """Read a document's title without ever pausing, and log some of the reads.

    The log has the last read of each title, because that read is stale if any of them is.
    """
    titles = Document.objects.filter(name=name).values_list("title", flat=True)
    previous = None
    logged_at = 0
    with Path(output).open("a", buffering=1) as log:
        while not stop.is_set():
            called = time.monotonic()
            answer = _answer(titles)
            if previous and (answer != previous[2:] or called - logged_at > SAMPLE_INTERVAL_S):
                log.write(f"{json.dumps(previous)}\n")
                logged_at = called
            previous = (called, time.monotonic(), *answer)
    connections.close_all()


def _answer(titles):
    """Return the title and the error of one read."""
    try:
        return titles.get(), ""
    except ClusterUnavailable:
        return None, "ClusterUnavailable"
    except Exception:
        return None, UNEXPECTED + traceback.format_exc()


ACTIONS = {f.__name__: f for f in (configure, read_every_database, start_loop, stop_loop)}
