"""The base class for commands that must work even when the site is broken.

`isolation.py` protects these commands while the project loads, and `OperatorCommand` protects them
while they run.
"""

from __future__ import annotations

import os
import sys
import threading
import traceback
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from django.core.checks.registry import registry
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError, SystemCheckError

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.conf import NODE_CHECKS
from raftdjango.management.isolation import isolation
from raftdjango.utils.files.output import command_output

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.checks import CheckMessage


class OperatorCommand(BaseCommand):
    """A command that skips other apps' system checks and does not wait for their threads."""

    requires_system_checks: Any = (NODE_CHECKS,)
    stops_at_check_errors = False
    """The operator needs most commands to repair a site, so they only print an error."""

    def __init__(self, stdout: Any = None, *args: Any, **kwargs: Any) -> None:
        super().__init__(stdout or command_output(), *args, **kwargs)

    @unchecked()
    def execute(self, *args: Any, **options: Any) -> Any:
        """Read locally, because an operator needs these commands most when there is no majority.

        An operation that requires current data must wait for it explicitly.
        """
        try:
            return super().execute(*args, **options)
        except ImproperlyConfigured as error:
            raise CommandError(str(error)) from error

    def check(self, app_configs: Any = None, tags: Any = None, *args: Any, **kwargs: Any) -> None:
        """Run only the system checks about the node. The site's checks may need its code."""
        messages = [
            message for message in _run_own_checks(app_configs, tags) if not message.is_silenced()
        ]
        report = "\n".join(["System check identified some issues:", *sorted(map(str, messages))])
        if self.stops_at_check_errors and any(message.is_serious() for message in messages):
            raise SystemCheckError(self.style.ERROR(f"SystemCheckError: {report}"))
        if messages:
            self.stderr.write(report, self.style.WARNING)

    def run_from_argv(self, argv: list[str]) -> None:
        """Run the command, and exit even if another app has left a non-daemon thread running."""
        app_threads = [
            thread
            for thread in threading.enumerate()
            if isolation.command and not thread.daemon and thread is not threading.main_thread()
        ]
        try:
            super().run_from_argv(argv)
            # Flush now, because Python would not report a full disk if it flushed at exit.
            command_output().flush()
        except BaseException as error:
            if any(thread.is_alive() for thread in app_threads):
                _exit_now(_exit_status(error))
            raise
        if any(thread.is_alive() for thread in app_threads):
            _exit_now(0)


def _run_own_checks(app_configs: Any, tags: Any) -> list[CheckMessage]:
    messages: list[CheckMessage] = []

    def run(check: Callable[..., Any]) -> None:
        messages.extend(check(app_configs=app_configs, databases=None))

    check: Any
    for check in registry.get_checks():
        if not getattr(check, "__module__", "").startswith("raftdjango."):
            continue
        if tags and set(tags).isdisjoint(check.tags):
            continue
        if isolation.command is None:
            run(check)
        else:
            # The checks import the storage of the archive, which may be broken.
            isolation.attempt(f"The system check {check.__name__}", partial(run, check))
    return messages


def _exit_status(error: BaseException) -> int:
    """Return the exit status for an uncaught exception, and print a traceback if appropriate."""
    if isinstance(error, SystemExit) and isinstance(error.code, int | None):
        return error.code or 0
    traceback.print_exception(error)
    return 1


def _exit_now(status: int) -> None:
    for stream in (command_output(), sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
    os._exit(status)
