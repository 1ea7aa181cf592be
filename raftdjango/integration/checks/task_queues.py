"""System checks for Celery, which also run without the app `raftdjango.celery`."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags

from raftdjango.conf import SERVER_CHECKS
from raftdjango.integration.checks.backend_classes import extends
from raftdjango.integration.checks.lenient_settings import has_several_machines
from raftdjango.integration.checks.messages import configure_hint, error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.checks.servers import find_server
from raftdjango.utils.manual import see_help

if TYPE_CHECKING:
    from collections.abc import Iterator

CONNECTIONS = ("broker_url", "broker_read_url", "broker_write_url", "result_backend")
OPTIONS = (*CONNECTIONS, "beat_schedule", "beat_scheduler", "task_always_eager")
LOCAL_SCHEMES = ("memory", "file", "filesystem", "sqlite")
DEFAULT_SCHEDULER = "celery.beat:PersistentScheduler"
HINT = f"{configure_hint('celery=True')} {see_help('guides/celery')}"


@register_by_level(Tags.compatibility, SERVER_CHECKS)
def check_task_queues(**kwargs: Any) -> list[CheckMessage]:
    """Report tasks that depend on one machine (W107, W109, W110)."""
    if not has_several_machines():
        return []
    options = _celery_options()
    return [*_check_connections(options), *_check_scheduler(options)]


def _celery_options() -> dict[str, Any]:
    """Return the options of the project's Celery app, or the settings if no app is loaded."""
    # Don't import Celery into a project that doesn't use it.
    if celery := sys.modules.get("celery"):
        with suppress(Exception):  # Celery reports an invalid configuration when it starts.
            if celery.current_app.main != "default":  # Celery's placeholder for a missing app.
                options = {name: getattr(celery.current_app.conf, name) for name in OPTIONS}
                options["broker_url"] = (
                    options["broker_url"] or options["broker_write_url"] or "amqp://"
                )
                return options
    options = {name: getattr(settings, f"CELERY_{name.upper()}", None) for name in OPTIONS}
    for name in CONNECTIONS:
        options[name] = os.environ.get(f"CELERY_{name.upper()}", options[name])
    return options


def _check_connections(options: dict[str, Any]) -> Iterator[CheckMessage]:
    if options["task_always_eager"]:
        return
    for name in CONNECTIONS:
        url = options[name]
        if name in ("broker_read_url", "broker_write_url") and url == options["broker_url"]:
            continue
        scheme = str(url).partition("://")[0]
        if server := find_server(f"Celery's {name}", [scheme], url, HINT):
            yield from server.check()
        elif scheme.rpartition("+")[2] in LOCAL_SCHEMES:
            yield error(
                "W109",
                f"Celery's {name} stores its data in memory or in local files, which the other "
                "machines cannot read.",
                HINT,
            )


def _check_scheduler(options: dict[str, Any]) -> Iterator[CheckMessage]:
    scheduler = options["beat_scheduler"] or DEFAULT_SCHEDULER
    is_used = (
        scheduler != DEFAULT_SCHEDULER
        or options["beat_schedule"]
        or apps.is_installed("django_celery_beat")
    )
    if is_used and not extends(scheduler, "raftdjango.celery."):
        yield warning(
            "W110",
            "Celery's beat_scheduler is not raftdjango's scheduler. If it runs on one machine, "
            "periodic tasks stop when that machine fails. If it runs on several, each task may "
            "be sent several times.",
            f"{HINT} To keep your broker, set its URL after that call.",
        )
