"""Isolate the raftnode and the operator commands from the project's other apps.

Django loads every app before it runs a command, but operators need these commands most when the
site is broken. The apps must still be loaded, because the commands use the project's storages,
routers, users and models. A process that runs one of the `OPERATOR_COMMANDS` is therefore protected
in four ways:

* If an app raises an exception, exits or hangs while importing its models or in `ready()`, the
  failure is reported and that step is skipped.
* The threads that the apps start don't run (see `settings/project_threads.py`).
* After the apps have loaded, the process-wide state that the commands rely on is restored.
* Output from the apps is redirected to stderr so that it cannot corrupt JSON output or a backup.

With `manage.py`, isolation starts when Django reaches raftdjango in `INSTALLED_APPS`, before any
models are imported. With `python -m raftdjango`, it starts before the settings are loaded.
"""

from __future__ import annotations

import logging
import os
import signal
import socket
import sys
import threading
import traceback
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.db.backends.signals import connection_created

from raftdjango.conf import OPERATOR_COMMANDS
from raftdjango.settings.project_threads import hold_project_threads
from raftdjango.utils.files.output import release_output, reserve_output

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.apps import AppConfig
    from django.dispatch import Signal

LOADING_TIMEOUT_S = 60
"""Timeout for each step of loading an app. A large app can take seconds on a busy machine."""
SIGNALS = ("SIGALRM", "SIGCHLD", "SIGINT", "SIGPIPE", "SIGTERM")
"""Signals whose handlers are restored, because they affect termination and child processes."""
PATH_SETTINGS = ("DATA_DIR", "CA_FILE", "CERT_FILE", "KEY_FILE")


class LoadingTimeout(BaseException):
    """Raised when an app takes too long to load.

    This class does not inherit from `Exception`, so that a retry loop in the app cannot catch it.
    """


class Isolation:
    """The isolation state of this process. It is inactive unless an operator command is run."""

    def __init__(self) -> None:
        self.command: str | None = None
        """The name of the operator command that this process is running, if any."""
        self.apps_without_models: list[str] = []
        """The apps whose package or models could not be imported."""
        self._restorers: list[Callable[[], object]] = []
        self._failures: Counter[str] = Counter()

    def begin(self) -> bool:
        """Save the process state on the first call, and return whether isolation is active."""
        if self.command is not None:
            return True
        hold_project_threads()
        name = sys.argv[1] if len(sys.argv) > 1 else ""
        if name not in OPERATOR_COMMANDS or threading.current_thread() != threading.main_thread():
            return False
        self.command = name
        # Import `direct` now, so that it saves the network functions before an app patches them.
        import_module("raftdjango.node.link.direct")
        self._restorers = [
            partial(socket.setdefaulttimeout, None),
            partial(_restore_streams, sys.stdout, sys.stderr),
            *_signal_restorers(),
            _repair_logging,
            partial(_ignore_failing_receivers, connection_created),
        ]
        if name == "raftnode":
            self._restorers.append(_clear_rest_framework_settings)
            return True
        with suppress(OSError):  # The working directory may have been deleted.
            self._restorers.append(partial(_restore_directory, Path.cwd()))
        reserve_output()
        # Keep stdout reserved if the output is machine-readable, because an app's threads and exit
        # handlers may still print after loading has finished.
        if not {"--json", "-"}.intersection(sys.argv):
            self._restorers.append(release_output)
        return True

    def guard_models(self, config: AppConfig) -> None:
        """Prevent an error in an app's models from terminating the process."""
        config.import_models = partial(self._import_models, config.name, config.import_models)  # type: ignore[method-assign]

    def guard_ready(self, config: AppConfig) -> None:
        """Prevent an error in an app's `ready()` method from terminating the process."""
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
        """Run another app's code and return whether it succeeded. Report failures on stderr."""
        try:
            with _time_limit():
                step()
        except (Exception, SystemExit, LoadingTimeout) as error:
            self._report(description, error)
            return False
        return True

    def _report(self, description: str, error: BaseException) -> None:
        """Report each distinct error once, because one missing package can break dozens of apps."""
        frame = traceback.extract_tb(error.__traceback__)[-1]
        reason = f"{type(error).__name__}: {error} ({frame.filename}, line {frame.lineno})"
        self._failures[reason] += 1
        # All timeouts look alike, although they can have different causes.
        if self._failures[reason] == 1 or isinstance(error, LoadingTimeout):
            sys.stderr.write(
                f"{description} failed, so {self.command} will skip this step. {reason}\n"
            )
            if isinstance(error.__cause__ or error, ModuleNotFoundError):
                sys.stderr.write(
                    "If that module is in your production requirements, install it here too.\n"
                )
        elif self._failures[reason] == 2:
            sys.stderr.write(
                f"Other steps that fail with the same {type(error).__name__} are skipped too.\n"
            )


isolation = Isolation()


@contextmanager
def _time_limit() -> Iterator[None]:
    if not hasattr(signal, "SIGALRM"):  # Windows
        yield
        return

    def interrupt(*args: object) -> None:
        raise LoadingTimeout(f"The step did not finish within {LOADING_TIMEOUT_S} seconds.")

    previous = signal.signal(signal.SIGALRM, interrupt)
    signal.alarm(LOADING_TIMEOUT_S)
    try:
        yield
    finally:
        signal.alarm(0)
        signal.signal(signal.SIGALRM, previous or signal.SIG_DFL)


def _signal_restorers() -> Iterator[Callable[[], object]]:
    for name in SIGNALS:
        number = getattr(signal, name, None)
        if number is None:
            continue
        handler = signal.getsignal(number)
        if handler is not None:
            yield partial(signal.signal, number, handler)


_replaced_streams: list[Any] = []
"""Keeps the apps' stream wrappers alive, because garbage collection could close the streams."""


def _restore_streams(stdout: Any, stderr: Any) -> None:
    with suppress(Exception):
        sys.stdout.flush()
    _replaced_streams.extend((sys.stdout, sys.stderr))
    sys.stdout = _usable_stream(stdout, sys.stdout)
    sys.stderr = _usable_stream(stderr, sys.stderr)


def _usable_stream(original: Any, replacement: Any) -> Any:
    try:
        original.flush()
    except (
        ValueError
    ):  # The app detached the original stream's buffer and wrapped it in a new stream.
        return replacement
    return original


def _restore_directory(directory: Path) -> None:
    """Restore the working directory so that relative command-line paths resolve as expected.

    If the settings contain relative paths, stay in the directory that an app changed to. The
    raftnode and the application processes resolve those paths in that directory, and the command
    must use the same files.
    """
    paths = [database.get("NAME") for database in settings.DATABASES.values()]
    raft_settings = getattr(settings, "RAFTDJANGO", None)
    if isinstance(raft_settings, dict):
        paths += [raft_settings.get(key) for key in PATH_SETTINGS]
    if all(Path(str(path)).is_absolute() for path in paths if path):
        os.chdir(directory)


def _repair_logging() -> None:
    """Re-enable raftdjango's loggers, and prevent errors in log handlers from propagating."""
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
    """Log exceptions raised by the signal's receivers instead of propagating them to the sender."""
    event.send = event.send_robust  # type: ignore[method-assign,assignment]


def _clear_rest_framework_settings() -> None:
    """Stop REST framework from importing project classes that the raftnode's API never uses."""
    from rest_framework.settings import api_settings

    project_settings = getattr(settings, "REST_FRAMEWORK", None)
    if isinstance(project_settings, dict):
        project_settings.clear()
        api_settings.reload()
