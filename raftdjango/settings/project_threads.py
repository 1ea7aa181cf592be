"""Keeps raftdjango's own processes from running the project's background threads.

The raftnode, the alert service and our other processes load the project's apps in order to use its
storages, routers and models. An app that starts a scheduler while it loads would run its jobs in
each of them. A running thread cannot be stopped, so the rule is: **a thread that is started by an
import or by `AppConfig.ready()` is held**, which means that `start()` returns without running it.

The rule does not apply to the settings or to logging, because our processes depend on both. It
also leaves alone the threads that a library starts when we call it, such as a storage's uploads.

An app may wait for its own thread while it loads. Two kinds of thread then run after all: a thread
that the app joins without a timeout, and the threads of an executor. Any other thread may go on to
run jobs after it has sent the signal that the app waits for, so that wait fails instead, and
`management/isolation.py` skips the step. In `raftonce`, which skips nothing, the failure would
prevent every job. The threads start there instead, as they do in the job's own process.
"""

from __future__ import annotations

import sys
import threading
from functools import cache, wraps
from itertools import dropwhile, takewhile
from traceback import walk_stack
from typing import TYPE_CHECKING

from raftdjango.conf import OPERATOR_COMMANDS

if TYPE_CHECKING:
    from collections.abc import Callable

OWN_COMMANDS = (*OPERATOR_COMMANDS, "raftonce")
LOADING_MODULES = frozenset({"django.apps.registry", "importlib._bootstrap"})
EXEMPT_MODULES = frozenset(
    {"django.conf", "logging", "logging.config", "logging.handlers", "loguru._handler"}
)
EXECUTOR_MODULE = "concurrent.futures.thread"
FUTURE_MODULES = frozenset({"concurrent.futures._base", "asgiref.sync"})
"""The modules in which a thread waits for the work that it has given to an executor."""
WAIT_TIMEOUT_S = 5.0
"""How long an app that is loading may wait for a signal that a held thread might have sent."""


def hold_project_threads() -> None:
    """Apply this module's rule for the rest of the process, if it is one of our own."""
    if len(sys.argv) > 1 and sys.argv[1] in OWN_COMMANDS:
        _install()


def is_own_thread(thread: threading.Thread) -> bool:
    """Return whether raftdjango has created a thread, for example because an app ran a query."""
    return thread.name.startswith("raftdjango")


class _HeldThreads:
    """The threads that have not been started, and the methods that replace those of `threading`."""

    def __init__(self, start: Callable[[threading.Thread], None]) -> None:
        self._start = start
        self._threads: list[threading.Thread] = []
        self._skips_failed_steps = sys.argv[1] in OPERATOR_COMMANDS
        self._has_released_executor = False

    def start(self, thread: threading.Thread) -> None:
        callers = [] if is_own_thread(thread) else _loading_modules()
        # An event loop waits for its helpers in a system call, which `wait()` would not notice.
        is_helper = _target_module(thread).startswith(("asyncio.", EXECUTOR_MODULE))
        if not callers or (is_helper and "asyncio.base_events" in callers):
            self._start(thread)
        elif thread not in self._threads:
            self._threads.append(thread)

    def join(self, thread: threading.Thread, timeout: float | None) -> bool:
        """Start a thread that an app needs in order to load. Return whether it can be joined."""
        if thread in self._threads and timeout is None and _loading_modules():
            self._release(thread)
        return thread not in self._threads

    def wait(self, wait: Callable[[float | None], bool], timeout: float | None) -> bool:
        # An executor polls a semaphore whenever work is submitted, which is not a wait.
        if not self._threads or timeout == 0 or not _is_app_waiting():
            return wait(timeout)
        self._release_executors()
        # An executor's work, such as a download, may take any amount of time.
        awaits_future = not FUTURE_MODULES.isdisjoint(_loading_modules())
        awaits_executor = awaits_future and self._has_released_executor
        if timeout is not None or not self._threads or awaits_executor:
            return wait(timeout)
        return self._wait_for_signal(wait)

    def _wait_for_signal(self, wait: Callable[[float | None], bool]) -> bool:
        if not self._skips_failed_steps:
            while self._threads:
                self._release(self._threads[0])
            return wait(None)
        if wait(WAIT_TIMEOUT_S):
            return True
        raise RuntimeError(
            "This code waits for a thread while the project is loading, but raftdjango's own "
            f"processes don't start the project's threads, such as {self._threads[-1].name!r}. "
            "Wait for the thread where its result is used, or pass a timeout."
        )

    def _release_executors(self) -> None:
        for thread in self._threads.copy():
            if _target_module(thread) == EXECUTOR_MODULE:
                self._has_released_executor = True
                self._release(thread)

    def _release(self, thread: threading.Thread) -> None:
        self._threads.remove(thread)
        self._start(thread)


@cache
def _install() -> None:
    original_join = threading.Thread.join
    original_wait = threading.Condition.wait
    held = _HeldThreads(threading.Thread.start)

    @wraps(threading.Thread.start)
    def start(self: threading.Thread) -> None:
        held.start(self)

    @wraps(original_join)
    def join(self: threading.Thread, timeout: float | None = None) -> None:
        if held.join(self, timeout):
            original_join(self, timeout)

    # Events, queues, semaphores and futures all wait in this method.
    @wraps(original_wait)
    def wait(self: threading.Condition, timeout: float | None = None) -> bool:
        return held.wait(lambda seconds: original_wait(self, seconds), timeout)

    threading.Thread.start = start  # type: ignore[method-assign]
    threading.Thread.join = join  # type: ignore[method-assign]
    threading.Condition.wait = wait  # type: ignore[method-assign]


def _loading_modules() -> list[str]:
    """Return the modules on the stack, innermost first, or nothing unless it loads the project."""
    names = (str(frame.f_globals.get("__name__")) for frame, _ in walk_stack(sys._getframe()))
    # A script may run a whole command while that script is being imported.
    modules = list(takewhile(lambda name: name != "django.core.management.base", names))
    is_loading = not LOADING_MODULES.isdisjoint(modules) and EXEMPT_MODULES.isdisjoint(modules)
    return modules if is_loading else []


def _is_app_waiting() -> bool:
    """Return whether the project is loading, and its own code has called `wait()`."""
    for module in dropwhile(lambda name: name == __name__, _loading_modules()):
        package = module.partition(".")[0]
        if package not in sys.stdlib_module_names:
            return package != "raftdjango"
    return False


def _target_module(thread: threading.Thread) -> str:
    return str(getattr(getattr(thread, "_target", None), "__module__", None))
