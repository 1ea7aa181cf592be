"""A raftnode's process returns the memory that its threads have freed."""

from __future__ import annotations

import subprocess
import sys

from tests import ROOT
from tests.support.waiting import TIMEOUT_S

PROGRAM = """
import asyncio, threading
from unittest import mock
from raftdjango.node import interpreter
from raftdjango.node.tasks import Tasks, offload, wait_until

def resident_mib():
    return int(open("/proc/self/status").read().partition("RssAnon:")[2].split()[0]) / 1024

def work(barrier):
    buffers = [b"x" * 2**20 for _ in range(8)]
    barrier.wait()

async def run():
    bytes(30 * 2**20)  # After glibc has freed a large block, it keeps smaller blocks.
    before = resident_mib()
    barrier = threading.Barrier(4)
    await asyncio.gather(*(offload(work, barrier) for _ in range(4)))
    assert await wait_until(lambda: resident_mib() < before + 6, 20), resident_mib() - before

interpreter.RELEASE_INTERVAL_S = 0.01
interpreter.run_node(lambda: mock.AsyncMock(run=run, tasks=Tasks(), request_stop=print))
"""


def test_memory_that_threads_have_freed_is_released():
    subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, check=True, timeout=TIMEOUT_S)
