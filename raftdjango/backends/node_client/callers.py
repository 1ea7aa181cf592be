"""Identifies the running view, task or command, for the admin's report of slow writes.

Caller names never contain user data: a view is identified by its route, and a command by its name
without arguments. `integration/patches/callers.py` records the current request or command in
`current_caller`.
"""

from __future__ import annotations

import os
import re
import sys
from contextvars import ContextVar
from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from django.http import HttpRequest

METHODS = frozenset({"GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"})
"""The HTTP methods that may appear in a caller name. Clients can send any text as a method."""
_PARAMETER = re.compile(r"<[^>]*>")
_TOKEN = re.compile(r"(?=[^/]*\d)[^/]{16}")
"""A long path segment with a digit. The route of a webhook often has its secret built in."""

current_caller: ContextVar[HttpRequest | str | None] = ContextVar("raftdjango_caller", default=None)
"""The HTTP request being handled, or the name of the running command or task."""


def current() -> str:
    """Return a name such as "view POST /events/<int:pk>/book/" or "command clearsessions"."""
    # Avoid importing Celery. Any process that runs Celery tasks has already imported it.
    task = getattr(sys.modules.get("celery"), "current_task", None)
    if task:
        return f"task {task.name}"
    caller = current_caller.get()
    if caller is None:
        return unnamed()
    return caller if isinstance(caller, str) else _view_name(caller)


def is_request() -> bool:
    """Return whether the running code handles an HTTP request."""
    return not isinstance(current_caller.get(), str | None)


def unnamed() -> str:
    """Return the name of code that runs outside any view, task or command."""
    return f"program {program()}"


def program() -> str:
    """Return the name under which this process was started."""
    return os.path.basename(sys.argv[0]) or "python"  # noqa: PTH119 - pathlib is ten times slower


def _view_name(request: HttpRequest) -> str:
    route = route_of(request)
    return f"view {method_of(request)} {route}" if route else "middleware outside of any view"


def method_of(request: HttpRequest) -> str:
    """Return the request's method, unless the client has made it up."""
    return request.method if request.method in METHODS else "OTHER"


def route_of(request: HttpRequest) -> str:
    """Return the route, the view's name if the route cannot be shown, or "" if unknown."""
    match = request.resolver_match
    if match is None:
        return ""
    route = match.route  # This can be None if a middleware resolved the URL itself.
    if route is None or not _can_show(route):
        return getattr(match, "_func_path", match.view_name)
    return f"/{route}"


@lru_cache(maxsize=1024)
def _can_show(route: str) -> bool:
    is_regular_expression = "(" in route or "^" in route or "$" in route
    return not (is_regular_expression or _TOKEN.search(_PARAMETER.sub("", route)))
