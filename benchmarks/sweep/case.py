"""Register and time the cases of the sweep.

A case is a function that takes a size. It prepares its data, does the work inside `with timed():`,
and returns a result that must be equal on both systems:

    @case("ORM", "`count()` of {size} rows", size=1000, baseline=SQLITE)
    def count(size):
        add_rows(size)
        with timed():
            return Row.objects.count()

The tables of the sweep's own app are empty when a case starts. A case runs several times in the
same process, first with a size of 1 to warm up, so it must clean up any other state.
"""

from __future__ import annotations

import importlib
import pkgutil
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import NamedTuple

from benchmarks.common.systems import PlainSQLite, PostgreSQL, System

Function = Callable[[int], object]
Command = tuple[str, ...]
"""The arguments of `python -m`."""


class Baseline(NamedTuple):
    """What a user would otherwise run. Its cache, broker and channel layer are always Redis."""

    title: str
    database: type[System]


SQLITE = Baseline("SQLite", PlainSQLite)
POSTGRESQL = Baseline("PostgreSQL", PostgreSQL)
REDIS = Baseline("Redis", PlainSQLite)
REPLICATED_REDIS = Baseline("Redis with replicas", PlainSQLite)
FILES = Baseline("local files", PlainSQLite)

ORM = "ORM"
ATOMIC = "`atomic()`"
"""The interface of the cases that use the ORM inside a transaction."""


@dataclass(frozen=True)
class Case:
    function: Function
    interface: str
    title: str
    """A description of the work, in which `{size}` stands for the size."""
    size: int
    baseline: Baseline
    background: tuple[Command, ...]
    """Processes, such as a Celery worker, that run on another machine during the case.

    The case must wait until they are ready. Consecutive cases share the processes.
    """
    unmet_requirement: str | None
    """What the case needs and this environment does not have, such as a newer Django."""

    @property
    def name(self) -> str:
        return f"{self.function.__module__.rpartition('.')[2]}.{self.function.__name__}"


@dataclass
class Stopwatch:
    """The state of `timed()` during one run of a case."""

    durations_s: list[float] = field(default_factory=list)
    around: Callable[[], AbstractContextManager[object]] = nullcontext
    """Returns the context in which the timed work runs. Entering the context is not timed."""


stopwatch = Stopwatch()
_cases: list[Case] = []


def case(
    interface: str,
    title: str,
    *,
    size: int,
    baseline: Baseline,
    background: tuple[Command, ...] = (),
    unmet_requirement: str | None = None,
) -> Callable[[Function], Function]:
    """Register a function as a case, with its usual size."""

    def register(function: Function) -> Function:
        _cases.append(
            Case(function, interface, title, size, baseline, background, unmet_requirement)
        )
        return function

    return register


@contextmanager
def timed() -> Iterator[None]:
    """Time a block. If a case has several such blocks, their durations are added."""
    with stopwatch.around():
        started_at = time.perf_counter()
        yield
        stopwatch.durations_s.append(time.perf_counter() - started_at)


def load_cases() -> dict[str, Case]:
    """Return all cases by name. Django must be set up."""
    package = importlib.import_module("benchmarks.sweep.cases")
    for module in pkgutil.iter_modules(package.__path__):
        importlib.import_module(f"{package.__name__}.{module.name}")
    return {registered.name: registered for registered in _cases}
