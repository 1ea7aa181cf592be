"""Detects whether the calling code is running inside `manage.py raftnode`."""

from __future__ import annotations

import sys
import threading


def is_raftnode_process() -> bool:
    """Return whether this process is `manage.py raftnode`."""
    return sys.argv[1:2] == ["raftnode"]


def is_raftnode_main_thread() -> bool:
    """Return whether this is the main thread of `manage.py raftnode`.

    Project code can run in this thread before the raftnode starts, because Django first imports
    the project and calls each `AppConfig.ready()`. Waiting for the raftnode there would deadlock.
    """
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and is_raftnode_process()


def is_replica_command() -> bool:
    """Return whether this process is `manage.py raftnode --follow`."""
    options = [argument.partition("=")[0] for argument in sys.argv[2:]]
    return is_raftnode_process() and "--follow" in options
