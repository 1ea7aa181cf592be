"""`python -m benchmarks.counting` measures the cost of statistics for the admin and metrics.

The cost is too small to show in write throughput, so only the added calls are timed.
"""

from __future__ import annotations

import json
import time
import timeit
from typing import TYPE_CHECKING

import celery  # noqa: F401 - naming a caller takes longer in a process that has Celery
from django.conf import settings
from django.http import HttpRequest
from django.urls import ResolverMatch

from raftdjango.client import callers
from raftdjango.entries import Command, WriteSet, encode_command
from raftdjango.entries.locked_rows import is_write
from raftdjango.node.status.activity.last_hour import HOUR_S, ActivityWindow
from raftdjango.node.status.activity.meter import Meter
from raftdjango.wire.application_pb2 import LockRequest, LockState, Request

if TYPE_CHECKING:
    from collections.abc import Callable

CALLERS = 50


def report(what: str, call: Callable[[], object], number: int = 5000) -> None:
    seconds = min(timeit.repeat(call, timer=time.process_time, number=number, repeat=9))
    print(f"{1e6 * seconds / number:8.1f} µs  {what}")


def main() -> None:
    settings.configure()
    request = HttpRequest()
    request.method = "POST"
    request.resolver_match = ResolverMatch(main, (), {}, route="events/<int:pk>/book/")
    callers.current_caller.set(request)
    meter = Meter(time.monotonic)
    granted = LockState(granted=True)
    frame = Request()
    take = LockRequest(proposal_id=bytes(16), holder="process 7", caller=callers.current())
    command = encode_command(Command(bytes(16), 10**9, WriteSet(1, ())))

    def single_write() -> None:
        asked_at = time.monotonic()
        if not frame.lock_events and is_write(command):
            meter.on_commit(asked_at)

    def transaction() -> None:
        if not frame.lock_events:
            meter.on_lock_request(take)
        meter.on_lock_response(take.proposal_id, granted)
        meter.on_end(take.proposal_id)
        single_write()

    report("a transaction, in its worker", callers.current)
    report("a transaction, in its raftnode", transaction)
    report("a single write, in its raftnode", single_write)

    now = [0.0]
    hour = ActivityWindow(lambda: now[0])

    def second() -> None:
        for number in range(CALLERS):
            take.caller = f"view {number}"
            transaction()
        hour.add(meter.take_report())
        now[0] += 1

    report(f"{CALLERS} transactions of different views, and their report", second, HOUR_S // 9)
    report("the last hour of those, for the admin page", lambda: json.dumps(hour.to_json()), 20)


if __name__ == "__main__":
    main()
