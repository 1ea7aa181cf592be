"""Sets up logging, the event loop, signal handlers and limits for the raftnode's process."""

from __future__ import annotations

import asyncio
import gc
import logging
import signal
import sys
import time
from typing import TYPE_CHECKING, Any, TextIO

from raftdjango.node.tasks import run_periodically
from raftdjango.utils.allocator import RELEASE_INTERVAL_S, release_free_memory, use_one_arena
from raftdjango.utils.files.open_files import raise_open_files_limit

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.process import Node

LOG_FORMAT = "%(asctime)s.%(msecs)03dZ %(levelname)-7s %(message)s"
LOG_TIME_FORMAT = "%Y-%m-%dT%H:%M:%S"
SWITCH_INTERVAL_S = 0.000_5
"""Maximum time that a thread waits for the GIL while another thread is running Python code.

The event loop releases the GIL at every system call, many times per write. In measurements on three
busy nodes, this value reduced a single client's latency by a third compared with Python's default
of 5 ms, with no loss of throughput.
"""
GC_THRESHOLDS = (20_000, 50, 100)
"""The garbage collector's threshold for each generation. See `_tune_interpreter`."""


class _UtcFormatter(logging.Formatter):
    """Formats times in UTC, so that the logs of nodes in different time zones can be compared."""

    converter = staticmethod(time.gmtime)


def configure_logging(stream: TextIO, level: int) -> None:
    """Add a stream handler to the `raftdjango` logger, unless the logger already has a handler."""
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
    """Run a node on a new event loop. Return the failure reason, or "" after a clean stop."""

    async def notify_when_ready(node: Node[Any]) -> None:
        await node.ready()
        on_ready()

    async def serve() -> str:
        loop = asyncio.get_running_loop()
        node = make_node()
        for signal_number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(signal_number, node.request_stop)
        await node.start(owns_process=True)
        _tune_interpreter()
        node.tasks.start(notify_when_ready(node))
        node.tasks.start(run_periodically(RELEASE_INTERVAL_S, release_free_memory))
        await node.run()
        return node.failure

    raise_open_files_limit()
    use_one_arena()
    with asyncio.Runner(loop_factory=_loop_factory()) as runner:
        return runner.run(serve())


def _tune_interpreter() -> None:
    """Prevent other threads and the garbage collector from delaying the event loop.

    A full garbage collection pauses every thread and therefore delays heartbeats. With the default
    thresholds, the hundreds of thousands of objects in a large entry would trigger a collection.
    Infrequent collections are enough here, because reference counting frees nearly everything and
    the objects created at startup are frozen.
    """
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


def _loop_factory() -> Callable[[], asyncio.AbstractEventLoop]:
    try:
        import uvloop
    except ImportError:  # Use asyncio's own loop, even if an app has set an event loop policy.
        return asyncio.SelectorEventLoop
    return uvloop.new_event_loop
