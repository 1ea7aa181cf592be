"""Scripts for the application process that runs a node's clients, each in its own thread."""

from __future__ import annotations

import threading
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer, make_server

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import IntegrityError, connection, connections, models
from django.test import override_settings

from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from tests.system.cluster.growing.scripts import migrate  # noqa: F401 - a script
from tests.system.oracle.liveness import LockMonitor
from tests.system.oracle.yields import before_each_query, yield_and_pause
from tests.system.workloads.history import UNEXPECTED, Outcome, Recorder
from tests.system.workloads.kinds import WORKLOADS
from tests.system.workloads.kinds.base import Client, Declined
from tests.system.workloads.models import Element, Numbers

YIELD_PROBABILITY = 0.1
"""The probability that a client calls `yield_lock()` before a query."""
PAUSE_S = 0.05
"""A client pauses after `ClusterUnavailable`, or it would fail thousands of times in a row."""


def change_schema() -> int:
    """Change the schema as migrations do, retrying conflicts. Return the number of changes."""

    field = models.IntegerField(null=True)
    field.set_attributes_from_name("more")
    index = models.Index(fields=["text"], name="by_text")
    changes = [
        lambda editor: editor.add_field(Element, field),
        lambda editor: editor.add_index(Numbers, index),
        lambda editor: editor.remove_field(Element, field),
        lambda editor: editor.remove_index(Numbers, index),
    ]
    for change in changes:
        while True:
            try:
                with connection.schema_editor() as editor:
                    change(editor)
            except TransactionConflict:
                continue
            break
    return len(changes)


def prepare(names: Sequence[str], seconds: float) -> None:

    for name in names:
        WORKLOADS[name].prepare(seconds)


def final(names: Sequence[str]) -> dict[str, Any]:

    return {name: WORKLOADS[name].final() for name in names}


def set_keep_lock(value: bool) -> None:
    override_settings(RAFTDJANGO=settings.RAFTDJANGO | {"KEEP_LOCK": value}).enable()


def serve(port: int) -> None:
    """Serve the site in a background thread."""

    server = make_server("127.0.0.1", port, get_wsgi_application(), _Server, _Quiet)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def run(orders: Sequence[dict[str, Any]], history: str, stop_file: str, calm_file: str) -> int:
    """Run clients until `stop_file` appears, and return how many operations they made.

    Once `calm_file` exists, a sign of deadlock or starvation counts as an unexpected error.
    """
    monitor = LockMonitor()
    recorder = Recorder(Path(history))
    counts: list[int] = []
    threads = [
        threading.Thread(
            target=_run, args=(order, recorder, monitor, Path(stop_file), Path(calm_file), counts)
        )
        for order in orders
    ]
    with monitor.installed():
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    recorder.close()
    return sum(counts)


class _Server(WSGIServer):
    """A WSGI server with a thread for each request, like most servers."""

    def process_request(self, request: Any, client_address: Any) -> None:
        threading.Thread(target=self._answer, args=(request, client_address), daemon=True).start()

    def _answer(self, request: Any, client_address: Any) -> None:

        try:
            self.finish_request(request, client_address)
        finally:
            self.shutdown_request(request)
            connections.close_all()


class _Quiet(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - the base class's name
        pass


def _run(
    order: dict[str, Any],
    recorder: Recorder,
    monitor: LockMonitor,
    stop_file: Path,
    calm_file: Path,
    counts: list[int],
) -> None:

    workload = WORKLOADS[order.pop("workload")]
    client = Client(**order)
    count = 0
    try:
        while not stop_file.exists():
            with local():  # Choosing is not part of the history, and must not fail in an outage.
                action, argument = workload.choose(client)
            number = recorder.invoke(client.name, client.node, workload.name, action, argument)
            is_calm = calm_file.exists()
            findings = monitor.begin_program()
            outcome, result, error = _perform(workload, client, action, argument)
            if is_calm and findings:
                error = UNEXPECTED + " ".join([*findings, error])
            recorder.end(client.name, number, outcome, result, error)
            count += 1
            if error.startswith("ClusterUnavailable"):
                time.sleep(PAUSE_S)
    finally:
        connections.close_all()
        counts.append(count)


def _perform(workload: Any, client: Client, action: str, argument: Any) -> tuple[Any, Any, str]:
    """Return an operation's outcome, result and error. An unexpected error leaves it unknown."""

    def maybe_yield() -> None:
        if client.rng.random() < YIELD_PROBABILITY:
            yield_and_pause(client.rng)

    try:
        with before_each_query(maybe_yield):
            return Outcome.OK, workload.perform(client, action, argument), ""
    except (TransactionConflict, IntegrityError, ClusterUnavailable, Declined) as error:
        return Outcome.FAIL, None, f"{type(error).__name__}: {error}"
    except (CommitUncertain, TimeoutError) as error:
        return Outcome.UNKNOWN, None, f"{type(error).__name__}: {error}"
    except Exception:
        return Outcome.UNKNOWN, None, f"{UNEXPECTED}{traceback.format_exc()}"
