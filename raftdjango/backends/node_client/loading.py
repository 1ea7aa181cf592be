"""Recognizes the code that cannot simply fail when a read has no proof of current data.

Many apps query the database while they load. An error there would end a worker or a web server for
good, and would keep the operator from running the commands that end the outage.
"""

from __future__ import annotations

import os
import sys
from traceback import walk_stack

from django.apps import apps

from raftdjango.backends.node_client.callers import current_caller
from raftdjango.conf import DEPLOYING_VARIABLE, OPERATOR_COMMANDS

LOCAL_COMMANDS = ("check", "collectstatic", "makemigrations")
"""Django's commands that prepare a release, which may happen before its raftnode runs."""
_COMMANDS_WITHOUT_DATA = (*LOCAL_COMMANDS, "dbshell", "diffsettings", "help", "test", "testserver")


def is_local_process() -> bool:
    """Return whether this process reads the local data, because it must not need a raftnode."""
    command = sys.argv[1] if len(sys.argv) > 1 else ""
    if command in OPERATOR_COMMANDS or os.environ.get(DEPLOYING_VARIABLE):
        return True
    return not apps.ready and (_loads_without_cluster(command) or "_pytest" in sys.modules)


def _loads_without_cluster(command: str) -> bool:
    if command == "migrate":
        return not {"--check", "--plan"}.isdisjoint(sys.argv)
    return command in _COMMANDS_WITHOUT_DATA


def is_loading() -> bool:
    """Return whether the caller is part of the process's start, and not of a request or command."""
    if current_caller.get() is not None:
        return False
    return not apps.ready or any(
        frame.f_code.co_filename == "<frozen importlib._bootstrap>"
        for frame, _ in walk_stack(sys._getframe())
    )
