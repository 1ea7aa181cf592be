"""The raftnode that runs in this process, for code that is called without being handed it."""

from __future__ import annotations

import sys
import threading


def waits_for_itself() -> bool:
    """Whether this thread is the one that runs `manage.py raftnode`, so that it cannot wait for a node.

    Django imports the project and calls each `AppConfig.ready()` before it runs a command.
    """
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and sys.argv[1:2] == ["raftnode"]
