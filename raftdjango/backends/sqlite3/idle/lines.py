"""Chooses the line of a stack that the developer should look at.

A waiting thread is usually deep inside a library, for example in `socket.py`. The useful line is
the project's call to that library. The search covers only the frames of the running view, task or
command, because the middleware and `manage.py` are on the stack of every wait. It prefers:

1. The innermost line of the project. This means any code that is outside `site-packages`, or that
   is in the same top-level package as the settings or the root URLconf.
2. The innermost line of an installed app. Django's own apps come last.
3. The outermost line of any other library, which is normally the view or task itself.

No line is chosen for raftdjango's own waits, for work in the ORM, or for imports, which happen only
once in each process.
"""

from __future__ import annotations

import os
from itertools import takewhile
from pathlib import PurePath
from typing import TYPE_CHECKING

from django.apps import apps
from django.conf import settings

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.backends.sqlite3.idle.stacks import Frame

DISPATCHERS = ("django.core.handlers", "django.core.management", "django.tasks", "celery.app.trace")
"""The modules that call views, middleware, commands and tasks."""
CONCURRENCY_LIBRARIES = ("asgiref", "eventlet", "gevent")
WRAPPERS = ("raftdjango.middleware", "raftdjango.integration.patches", "raftdjango.transaction")
"""The parts of raftdjango that call other code on the project's behalf."""
_STANDARD_LIBRARY = f"{PurePath(os.__file__).parent}{os.sep}"


def waiting_line(stack: list[Frame]) -> str | None:
    """Return a text such as "shop/views.py:42 in checkout". The innermost frame must be first."""
    frames = list(takewhile(lambda frame: not _is_in(frame, DISPATCHERS), stack))
    if any(frame.path.startswith("<frozen importlib") for frame in frames):
        return None
    frames = [frame for frame in frames if not _is_runtime(frame)]
    chosen = _choose(frames)
    if chosen is None:
        return None
    callees = frames[: frames.index(chosen)]
    if callees and (_is_in_raftdjango(callees) or _is_in_orm(callees)):
        return None
    return _describe(chosen)


def _choose(frames: list[Frame]) -> Frame | None:
    candidates = [frame for frame in frames if not _is_in(frame, ["raftdjango"])]
    project_packages = _project_packages()
    for frame in candidates:
        if not _is_installed(frame) or _is_in(frame, project_packages):
            return frame
    for frame in sorted(candidates, key=lambda frame: _is_in(frame, ["django"])):
        if apps.get_containing_app_config(frame.module):
            return frame
    return _outermost_library_frame(frames)


def _outermost_library_frame(frames: list[Frame]) -> Frame | None:
    for frame in reversed(frames):
        if not _is_in(frame, ["django", "celery", *WRAPPERS]):
            return None if _is_in(frame, ["raftdjango"]) else frame
    return None


def _project_packages() -> list[str]:
    modules = [getattr(settings, name, None) for name in ("SETTINGS_MODULE", "ROOT_URLCONF")]
    return [module.partition(".")[0] for module in modules if isinstance(module, str)]


def _is_in_raftdjango(callees: list[Frame]) -> bool:
    """Return whether raftdjango itself is waiting, for example for another database."""
    if _is_in(callees[0], WRAPPERS):
        return True
    return any(_is_in(frame, ["raftdjango"]) and not _is_in(frame, WRAPPERS) for frame in callees)


def _is_in_orm(callees: list[Frame]) -> bool:
    """Return whether Django is building SQL or model instances, as for a large `bulk_create()`."""
    if _is_in(callees[0], ["django.db.backends.utils"]):
        return False  # The cursor of another backend is waiting for its database.
    is_only_django = all(_is_in(frame, ["django", *WRAPPERS]) for frame in callees)
    return is_only_django and any(_is_in(frame, ["django.db"]) for frame in callees)


def _is_runtime(frame: Frame) -> bool:
    """Return whether a frame belongs to Python, to generated code or to a concurrency library."""
    if frame.path.startswith("<") or _is_in(frame, CONCURRENCY_LIBRARIES):
        return True
    return frame.path.startswith(_STANDARD_LIBRARY) and not _is_installed(frame)


def _is_installed(frame: Frame) -> bool:
    return "site-packages" in frame.path or "dist-packages" in frame.path


def _is_in(frame: Frame, packages: Iterable[str]) -> bool:
    return any(f"{frame.module}.".startswith(f"{package}.") for package in packages)


def _describe(frame: Frame) -> str:
    """Format a frame with a path that starts at its package, and so is equal on all machines."""
    path = PurePath(frame.path)
    depth = len(frame.module.split("."))
    if path.stem == "__init__":
        depth += 1
    text = f"{PurePath(*path.parts[-depth:])}:{frame.line_number} in {frame.function}"
    return text.encode(errors="backslashreplace").decode()  # A path may not be valid UTF-8.
