"""One event loop for many simulated processes. Its clock jumps from each event to the next.

A process's threads are greenlets, each of which runs until it waits. Everything therefore runs in
one OS thread, in an order that only the seed determines. The loop runs while the test waits.
"""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import itertools
import math
import random
from collections import deque
from contextlib import suppress
from queue import Empty
from typing import Self

from greenlet import getcurrent, greenlet

START_S = 1000.0
EVENTS_AT_ONCE_MAX = 200_000
"""This many events without time advancing are treated as an infinite loop."""
TEST_WAITS_S_MAX = 3600.0


class Violation(Exception):
    """An invariant was violated."""


class Callback:
    """A scheduled call. It replaces `asyncio.Handle`, whose support for debugging is expensive."""

    __slots__ = ("arguments", "context", "function", "is_cancelled", "process")

    def __init__(self, function, arguments: tuple, context: contextvars.Context | None) -> None:
        self.function = function
        self.arguments = arguments
        self.context = contextvars.copy_context() if context is None else context
        self.process = self.context.get(PROCESS)
        self.is_cancelled = False

    def cancel(self) -> None:
        self.is_cancelled = True
        self.function = self.arguments = None

    def cancelled(self) -> bool:
        return self.is_cancelled


class Process:
    """A simulated process. None of its callbacks or threads run after it has exited."""

    def __init__(self, loop: Loop, name: str, rate: float = 1.0) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self.held: list[Callback] = []
        """The callbacks that became due during a pause."""
        self.threads: dict[Thread, None] = {}
        self.connections: list = []
        """The SQLite and network connections to close when the process exits."""
        self._loop = loop
        self.rate = rate
        """The speed of the process's clock."""
        self.context = contextvars.copy_context()
        self.context.run(PROCESS.set, self)

    def run(self, function, *arguments):
        """Call a function in this process's context."""
        return self.context.copy().run(function, *arguments)

    def after(self, delay_s: float, function, *arguments) -> None:
        """Schedule a call in this process."""
        loop = self._loop
        callback = Callback(function, arguments, self.context.copy())
        loop.schedule(loop.now_s * self.rate + delay_s, callback)

    def resume(self) -> None:
        """Resume after a pause."""
        self.paused = False
        held, self.held = self.held, []
        self._loop.ready.extend(held)

    def end(self) -> None:
        """End the process immediately, killing its threads and closing its connections."""
        self.alive = False
        self.held = []
        for thread in list(self.threads):
            thread.kill()
        while self.connections:
            self.connections.pop().close()


PROCESS: contextvars.ContextVar[Process | None] = contextvars.ContextVar("process", default=None)


class Loop(asyncio.AbstractEventLoop):
    """The virtual-time event loop. Drive it with `run()` inside a `with` block."""

    current: Loop | None = None
    """The running loop. `asyncio.get_running_loop()` would cost a system call for each use."""

    def __init__(self, seed: object) -> None:
        self.rng = random.Random(f"loop {seed}")
        self.now_s = START_S
        self.ready: deque[Callback] = deque()
        self.events = 0
        self.wakes_s = 0.001
        """The average delay before a thread starts or wakes."""
        self.error: BaseException | None = None
        self.hub = getcurrent()
        self.is_in_event = False
        self.threads: dict[Thread, None] = {}
        """The threads that belong to no process."""
        self._tasks: list[asyncio.Task] = []
        """Keeps all tasks alive, because collecting a task would run its `finally` clauses."""
        self._timers: list[tuple[float, int, Callback]] = []
        self._order = itertools.count()

    def __enter__(self) -> Self:
        asyncio._set_running_loop(self)
        Loop.current = self
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            self._forget()
        finally:
            asyncio._set_running_loop(None)
            Loop.current = None

    def run(self, condition, timeout_s: float) -> bool:
        """Run until the condition holds or the timeout expires. Return whether it holds."""
        end_s = self.now_s + timeout_s
        at_once = 0
        while not condition():
            if self.ready:
                callback = self.ready.popleft()
            elif self._timers and self._timers[0][0] <= end_s:
                due_s, _, callback = heapq.heappop(self._timers)
                if due_s > self.now_s:
                    self.now_s = due_s
                    at_once = 0
            else:
                self.now_s = end_s
                return bool(condition())
            if not callback.is_cancelled:
                self._run_one(callback)
            at_once += 1
            if at_once > EVENTS_AT_ONCE_MAX:
                raise Violation("events keep occurring while time does not advance")
        return True

    def _run_one(self, callback: Callback) -> None:
        process = callback.process
        if process is not None:
            if not process.alive:
                return
            if process.paused:
                process.held.append(callback)
                return
        self.events += 1
        self.is_in_event = True
        try:
            callback.context.run(callback.function, *callback.arguments)
        except (SystemExit, KeyboardInterrupt):
            raise
        except BaseException as error:
            self.call_exception_handler({"exception": error})
        finally:
            self.is_in_event = False
        if self.error is not None:
            error, self.error = self.error, None
            raise error

    def time(self) -> float:
        process = PROCESS.get()
        return self.now_s if process is None else self.now_s * process.rate

    def call_soon(self, callback, *arguments, context=None):
        scheduled = Callback(callback, arguments, context)
        self.ready.append(scheduled)
        return scheduled

    call_soon_threadsafe = call_soon

    def call_later(self, delay, callback, *arguments, context=None):
        return self.schedule(self.time() + delay, Callback(callback, arguments, context))

    def call_at(self, when, callback, *arguments, context=None):
        return self.schedule(when, Callback(callback, arguments, context))

    def schedule(self, when: float, callback: Callback) -> Callback:
        """Schedule a callback for the time `when` on the clock of its process."""
        rate = 1.0 if callback.process is None else callback.process.rate
        due_s = when / rate
        if due_s <= self.now_s:
            # Rounding could otherwise keep the process's clock from ever reaching `when`.
            is_ahead = when > self.now_s * rate
            due_s = math.nextafter(self.now_s, math.inf) if is_ahead else self.now_s
        heapq.heappush(self._timers, (due_s, next(self._order), callback))
        return callback

    def in_the_world(self, delay_s: float, function, *arguments) -> None:
        """Schedule a call outside any process."""
        self.schedule(self.now_s + delay_s, Callback(function, arguments, contextvars.Context()))

    def create_future(self):
        return asyncio.Future(loop=self)

    def create_task(self, coroutine, *, name=None, context=None):
        task = asyncio.Task(coroutine, loop=self, name=name, context=context)
        self._tasks.append(task)
        return task

    def _forget(self) -> None:
        """End all threads and tasks, so that none runs during garbage collection."""
        while self.threads:
            with suppress(Exception):
                next(iter(self.threads)).kill()
        for task in self._tasks:
            task._log_destroy_pending = False
            while task.get_coro().cr_frame:  # The task may await again in a `finally` clause.
                with suppress(Exception, PowerOff, asyncio.CancelledError):
                    task.get_coro().throw(PowerOff())
        self._tasks.clear()
        self._timers.clear()
        self.ready.clear()

    def run_in_executor(self, executor, function, *arguments):
        future = self.create_future()

        def run() -> None:
            try:
                result = function(*arguments)
            except Exception as error:
                self.call_soon(end, future.set_exception, error)
            else:
                self.call_soon(end, future.set_result, result)

        def end(how, outcome) -> None:
            if not future.cancelled():
                how(outcome)

        Thread(target=run).start()
        return future

    def call_exception_handler(self, context) -> None:
        process = PROCESS.get()
        error = context.get("exception")
        if (process is None or process.alive) and not isinstance(error, PowerOff):
            self.error = error or Violation(context.get("message"))

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return False

    def get_debug(self) -> bool:
        return False


def the_loop() -> Loop:
    if Loop.current is None:
        raise RuntimeError("No simulation is running.")
    return Loop.current


def _is_event_loop() -> bool:
    """Return whether the caller is a callback or a task, and neither a thread nor the test."""
    loop = the_loop()
    return getcurrent() is loop.hub and (loop.is_in_event or PROCESS.get() is not None)


def _waiter(timeout_s: float | None) -> Waiter:
    """Return a waiter for the calling thread, which is woken when the timeout expires."""
    loop = the_loop()
    current = getcurrent()
    process = PROCESS.get()
    if _is_event_loop():
        raise Violation("the event loop would block")
    if process is not None and not process.alive:
        raise PowerOff
    waiter = Waiter(current)
    if timeout_s is not None:
        waiter.timer = loop.call_later(max(timeout_s, 0.0), waiter.wake)
    return waiter


class Waiter:
    """A single blocking wait by a thread."""

    def __init__(self, thread: greenlet) -> None:
        self._thread = thread
        self._is_over = False
        self.timer: Callback | None = None

    def wait(self) -> None:
        """Run other threads and callbacks until this waiter is woken."""
        loop = the_loop()
        if self._thread is not loop.hub:
            loop.hub.switch()
        elif not loop.run(lambda: self._is_over, TEST_WAITS_S_MAX):
            raise Violation("the test waits forever")

    def wake(self) -> None:
        """Resume the waiting thread. This must be called on the loop."""
        if not self._is_over:
            self._is_over = True
            if self.timer is not None:
                self.timer.cancel()
            if not self._thread.dead:
                self._thread.switch()

    def wake_later(self) -> None:
        """Wake the thread after a random delay that models the scheduler and the disk."""
        loop = the_loop()
        loop.call_later(loop.rng.expovariate(1 / loop.wakes_s), self.wake)


class Thread:
    """Replaces `threading.Thread`."""

    def __init__(self, group=None, target=None, name=None, args=(), kwargs=None, *, daemon=None):
        self.name = name
        self.ident: int | None = None
        self._call = lambda: target(*args, **(kwargs or {}))
        self._ended = Event()
        self._greenlet = greenlet(self._run)

    def start(self) -> None:
        loop = the_loop()
        process = PROCESS.get()
        self.ident = id(self)
        self._owner = process or loop
        self._owner.threads[self] = None
        self._greenlet.parent = loop.hub
        self._greenlet.gr_context = contextvars.copy_context()
        Waiter(self._greenlet).wake_later()

    def _run(self) -> None:
        try:
            self._call()
        except PowerOff:
            pass
        finally:
            self._owner.threads.pop(self, None)
        self._ended.set()

    def is_alive(self) -> bool:
        return self.ident is not None and not self._ended.is_set()

    def join(self, timeout=None) -> None:
        self._ended.wait(timeout)

    def kill(self) -> None:
        """Kill the thread, because its process or the whole run has ended."""
        if not self._greenlet.dead and self._greenlet is not getcurrent():
            self._greenlet.parent = getcurrent()
            self._greenlet.throw()
        self._owner.threads.pop(self, None)


class PowerOff(BaseException):
    """Unwinds code whose simulated process has been killed."""


class Event:
    """Replaces `threading.Event`."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: list[Waiter] = []

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            waiter.wake_later()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout=None) -> bool:
        if not self._is_set and (timeout is None or timeout > 0):
            self._waiters.append(waiter := _waiter(timeout))
            waiter.wait()
        return self._is_set


class SimpleQueue:
    """Replaces `queue.SimpleQueue`."""

    def __init__(self) -> None:
        self._items: deque = deque()
        self._arrived = Event()

    def put(self, item) -> None:
        self._items.append(item)
        self._arrived.set()

    def get(self, block=True, timeout=None):
        while not self._items:
            self._arrived = Event()
            if not block or not self._arrived.wait(timeout):
                raise Empty
        return self._items.popleft()

    def get_nowait(self):
        if not self._items:
            raise Empty
        return self._items.popleft()

    def empty(self) -> bool:
        return not self._items


def sleep(seconds: float) -> None:
    """Replaces `time.sleep`."""
    if not _is_event_loop():
        _waiter(seconds).wait()


class Call:
    """Runs a function in a simulated thread, like `ThreadPoolExecutor.submit`."""

    def __init__(self, function, *arguments, **options) -> None:
        self._error: Exception | None = None
        self._thread = Thread(target=self._run, args=(function, arguments, options))
        self._thread.start()

    def _run(self, function, arguments, options) -> None:
        try:
            self._result = function(*arguments, **options)
        except Exception as error:
            self._error = error

    def done(self) -> bool:
        return not self._thread.is_alive()

    def interrupt(self) -> None:
        """Interrupt the function where it is waiting, as Ctrl-C would. It returns no result."""
        self._thread.kill()

    def result(self):
        """Wait for the function. Return what it returns, or raise what it raises."""
        self._thread.join()
        if self._error is not None:
            raise self._error
        return self._result
