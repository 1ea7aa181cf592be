"""Keeps a web server from loading a project whose settings would lose data.

Django runs the system checks in its commands, but not under gunicorn or uvicorn. A site that grows
from one machine to three needs no command, so it would otherwise never see the errors.
"""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Any

from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.handlers.asgi import ASGIHandler
from django.core.handlers.wsgi import WSGIHandler

from raftdjango.conf import SERVER_CHECKS

if TYPE_CHECKING:
    from collections.abc import Callable


def reject_check_errors(load_middleware: Callable[..., None]) -> Callable[..., None]:
    """Wrap `BaseHandler.load_middleware()` to raise if a check for web servers has an error."""

    @functools.wraps(load_middleware)
    def wrapper(self: Any, *args: Any, **kwargs: Any) -> None:
        # The test client has other handlers, and a test may override any setting.
        if isinstance(self, WSGIHandler | ASGIHandler) and (errors := _find_errors()):
            lines = ["The site was not started, because these system checks have failed:", *errors]
            raise ImproperlyConfigured("\n".join(lines))
        load_middleware(self, *args, **kwargs)

    return wrapper


def _find_errors() -> list[str]:
    messages = run_checks(tags=[SERVER_CHECKS], databases=[])
    return sorted(str(item) for item in messages if item.is_serious() and not item.is_silenced())
