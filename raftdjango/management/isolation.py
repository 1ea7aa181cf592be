"""Protects the raftnode and the operator's commands from the other apps of the project.

Django loads every app before it runs a command, and an operator needs these commands most when the
site is broken. The apps are still loaded, because the commands use the project's storages, routers,
users and models. But in a process that runs one of `OPERATOR_COMMANDS`:

* An app that raises, exits or hangs in its `models` or `ready()` is reported and skipped.
* Afterwards, the process-wide state that the commands rely on is restored.
* The apps' output goes to standard error, so that it cannot corrupt JSON or a backup.

Under `manage.py`, the protection begins when Django reaches raftdjango in `INSTALLED_APPS`. At that
point no models have been imported yet. `python -m raftdjango` begins it before the settings load.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import threading
import traceback
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.db.backends.signals import connection_created

from raftdjango.fileio.output import release_output, reserve_output
from raftdjango.patches.commands import OPERATOR_COMMANDS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.apps import AppConfig
    from django.dispatch import Signal

LOADING_STEP_S = 60
"""How long one step of loading an app may take. A large app needs seconds on a busy machine."""
SIGNALS = ("SIGALRM", "SIGCHLD", "SIGINT", "SIGPIPE", "SIGTERM")
"""The signals whose handlers decide whether the commands stop, survive and see their children."""
PATH_SETTINGS = ("DATA_DIR", "CA_FILE", "CERT_FILE", "KEY_FILE")


class LoadingTimeout(BaseException):
    """An app hangs. This is no `Exception`, so that the app's retry loop does not catch it."""


class Isolation:
    """The protection of this process. It does nothing unless the process runs such a command."""

    def __init__(self) -> None:
        self.command: str | None = None
        """The name of the operator's command that this process runs."""
        self.apps_without_models: list[str] = []
        """The apps whose package or models could not be imported."""
        self._restorers: list[Callable[[], object]] = []

    def begin(self) -> bool:
        """Record the state of the process, once. Return whether the process needs protection."""
        if self.command is not None:
            return True
        name = sys.argv[1] if len(sys.argv) > 1 else ""
        if name not in OPERATOR_COMMANDS or threading.current_thread() != threading.main_thread():
            return False
        self.command = name
        import_module("raftdjango.node.link.direct")  # It keeps the unpatched network libraries.
        self._restorers = [
            partial(socket.setdefaulttimeout, None),
            partial(_restore_streams, sys.stdout, sys.stderr),
            *_signal_restorers(),
            _repair_logging,
            partial(_ignore_failing_receivers, connection_created),
        ]
        if name == "raftnode":
            self._restorers.append(_forget_rest_framework_settings)
            return True
        with suppress(OSError):  # The directory may have been deleted.
            self._restorers.append(partial(_restore_directory, Path.cwd()))
        reserve_output()
        # Threads and exit handlers can print later too, which a program could not parse.
        if not {"--json", "-"}.intersection(sys.argv):
            self._restorers.append(release_output)
        return True

    def guard_models(self, config: AppConfig) -> None:
        """Keep a failure in an app's models from ending the process."""
        config.import_models = partial(self._import_models, config.name, config.import_models)  # type: ignore[method-assign]

    def guard_ready(self, config: AppConfig) -> None:
        """Keep a failure in an app's `ready()` from ending the process."""
        config.ready = partial(self._ready, config, config.ready)  # type: ignore[method-assign]

    def _import_models(self, name: str, import_models: Callable[[], None]) -> None:
        if not self.attempt(f"Importing the models of {name}", import_models):
            self.apps_without_models.append(name)

    def _ready(self, config: AppConfig, ready: Callable[[], None]) -> None:
        if config.name == "raftdjango":
            ready()
        else:
            self.attempt(f"AppConfig.ready() of {config.name}", ready)
        if config is list(apps.get_app_configs())[-1]:
            while self._restorers:
                self._restorers.pop(0)()

    def attempt(self, description: str, step: Callable[[], object]) -> bool:
        """Run code of another app. If it fails, report that on standard error and return False."""
        try:
            with _time_limit():
                step()
        except (Exception, SystemExit, LoadingTimeout) as error:
            place = traceback.extract_tb(error.__traceback__)[-1]
            sys.stderr.write(
                f"{description} failed, and {self.command} continues without it. "
                f"{type(error).__name__}: {error} ({place.filename}, line {place.lineno})\n"
            )
            return False
        return True


isolation = Isolation()


@contextmanager
def _time_limit() -> Iterator[None]:
    if not hasattr(signal, "SIGALRM"):  # Windows
        yield
        return

    def interrupt(*args: object) -> None:
        raise LoadingTimeout(f"It did not finish within {LOADING_STEP_S} seconds.")

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(LOADING_STEP_S)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous or signal.SIG_DFL)


def _signal_restorers() -> Iterator[Callable[[], object]]:
    for name in SIGNALS:
        number = getattr(signal, name, None)
        if number is not None and (handler := signal.getsignal(number)) is not None:
            yield partial(signal.signal, number, handler)


_replaced_streams: list[Any] = []
"""An app's wrapper may close the underlying stream when it is garbage collected, so it is kept."""


def _restore_streams(stdout: Any, stderr: Any) -> None:
    with suppress(Exception):
        sys.stdout.flush()
    _replaced_streams.extend((sys.stdout, sys.stderr))
    sys.stdout = _unless_detached(stdout, sys.stdout)
    sys.stderr = _unless_detached(stderr, sys.stderr)


def _unless_detached(original: Any, replacement: Any) -> Any:
    try:
        original.flush()
    except ValueError:  # The app has moved its buffer into the replacement.
        return replacement
    return original


def _restore_directory(directory: Path) -> None:
    """Make relative paths on the command line mean what the operator meant.

    If the settings have relative paths, stay in the app's directory. The raftnode and the
    application processes resolve them there, and the command must use the same files.
    """
    paths = [database.get("NAME") for database in settings.DATABASES.values()]
    if isinstance(own := getattr(settings, "RAFTDJANGO", None), dict):
        paths += [own.get(key) for key in PATH_SETTINGS]
    if all(Path(str(path)).is_absolute() for path in paths if path):
        os.chdir(directory)


def _repair_logging() -> None:
    """Enable raftdjango's loggers again, and keep a failing handler from raising in their callers."""
    logging.disable(logging.NOTSET)
    handlers = set(logging.root.handlers)
    for name, logger in list(logging.root.manager.loggerDict.items()):
        if isinstance(logger, logging.Logger) and name.startswith(("raftdjango", "raftcore")):
            logger.disabled = False
            handlers.update(logger.handlers)
    for handler in handlers:
        vars(handler)["handle"] = partial(_handle_safely, handler, handler.handle)


def _handle_safely(
    handler: logging.Handler, handle: Callable[..., Any], record: logging.LogRecord
) -> Any:
    try:
        return handle(record)
    except Exception:
        handler.handleError(record)
        return False


def _ignore_failing_receivers(event: Signal) -> None:
    """Keep an app's receiver from raising in the sender of a signal. Django logs its error."""
    event.send = event.send_robust  # type: ignore[method-assign,assignment]


def _forget_rest_framework_settings() -> None:
    """Keep REST framework from importing the project's classes, which our endpoints never use."""
    from rest_framework.settings import api_settings

    if isinstance(project_settings := getattr(settings, "REST_FRAMEWORK", None), dict):
        project_settings.clear()
        api_settings.reload()
