"""Sets up the Python process in which a raftnode runs: its log, event loop, signals and limits."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import sys
import time
from typing import TYPE_CHECKING, Any, TextIO

from raftdjango.node.resources import raise_open_files_limit

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.process import Node

LOG_FORMAT = "%(asctime)s.%(msecs)03dZ %(levelname)-7s %(message)s"
LOG_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"
SWITCH_INTERVAL_S = 0.000_5
"""The longest time that a thread waits for the GIL while another thread computes.

The event loop releases the GIL at every system call, many times per write. Measured on three busy
nodes against Python's default of 5 ms, this takes a third off one client's latency and costs no
throughput.
"""


class _UtcFormatter(logging.Formatter):
    """Formats times in UTC, so that the logs of nodes in different time zones can be compared."""

    converter = staticmethod(time.gmtime)


def log_to(stream: TextIO, level: int) -> None:
    """Log to this stream, unless the project's `LOGGING` gives the logger a handler."""
    logger = logging.getLogger("raftdjango")
    if logger.handlers:
        return
    handler = logging.StreamHandler(stream)
    handler.setFormatter(_UtcFormatter(LOG_FORMAT, LOG_TIME_FORMAT))
    logger.addHandler(handler)
    logger.setLevel(level)
    logger.propagate = False


def run_node(
    make_node: Callable[[], Node[Any]], on_ready: Callable[[], None] = lambda: None
) -> str:
    """Run a node on a new event loop, and return why it failed, or an empty string."""

    async def announce(node: Node[Any]) -> None:
        await node.ready()
        on_ready()

    async def serve() -> str:
        loop = asyncio.get_running_loop()
        node = make_node()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, node.request_stop)
        await node.start(owns_process=True)
        _tune_interpreter()
        node.tasks.start(announce(node))
        await node.run()
        return node.failure

    raise_open_files_limit()
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(serve())


def _tune_interpreter() -> None:
    """Keep other threads and the garbage collector from delaying the event loop.

    A full collection stops every thread, and so the heartbeats. A large entry consists of hundreds
    of thousands of objects, which would trigger one. Collections can be rare here: reference
    counting frees nearly everything, and the objects made at start are frozen.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 50, 100)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    try:
        import uvloop
    except ImportError:  # Fall back to asyncio's own loop, whatever policy an app has set.
        return asyncio.SelectorEventLoop
    return uvloop.new_event_loop
