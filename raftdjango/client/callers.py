"""Names the view, task or command that is running, for the admin's account of slow writes.

A name never has a value in it: a view goes by its route, and a command without its arguments.
`patches/callers.py` tells this module what Django runs.
"""

from __future__ import annotations

import os
import sys
from contextvars import ContextVar
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.http import HttpRequest

METHODS = frozenset({"GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"})
"""A client can send any text as the method, so others are not named."""

running: ContextVar[HttpRequest | str | None] = ContextVar("raftdjango_caller", default=None)
"""The request that is being answered, or the name of a command or task."""


def current() -> str:
    """Return a name such as "view POST /events/<int:pk>/book/" or "command clearsessions"."""
    # Celery is not imported for this: a process that runs its tasks has done that.
    task = getattr(sys.modules.get("celery"), "current_task", None)
    if task:
        return f"task {task.name}"
    caller = running.get()
    if caller is None:
        return f"program {program()}"
    return caller if isinstance(caller, str) else _name_view(caller)


def program() -> str:
    """Return the name under which this process was started."""
    return os.path.basename(sys.argv[0]) or "python"  # noqa: PTH119 - pathlib is ten times slower


def _name_view(request: HttpRequest) -> str:
    match = request.resolver_match
    if match is None:
        return "middleware outside of any view"
    method = request.method if request.method in METHODS else "OTHER"
    route = match.route  # A middleware that resolves by itself may give none.
    if route is None or "(" in route or "^" in route or "$" in route:
        return f"view {method} {getattr(match, '_func_path', match.view_name)}"
    return f"view {method} /{route}"
