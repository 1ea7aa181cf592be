from __future__ import annotations

import threading

from tests.support.waiting import TIMEOUT_S


def join_jobs() -> None:
    """Wait until all previews and undos have ended."""
    for thread in threading.enumerate():
        if thread.name == "raftdjango-undo":
            thread.join(TIMEOUT_S)
