"""The base class of workloads: clients choose and perform operations, and a judge checks them."""

from __future__ import annotations

import random
import time
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from tests.system.workloads.history import Operation

NUMBERS = 100_000
"""An upper bound on the number of clients in a run."""
OVERTIME_S = 300
"""How much longer than planned the clients may run, because faults are slow on a busy machine."""


@dataclass
class Client:
    """One thread of one process, on one node."""

    name: str
    number: int
    """The client's number, which is unique within the run and starts at 0."""
    node: str
    clients: int
    """The number of clients of this workload across all nodes."""
    started: float
    """The start time of the run, which all clients share."""
    seed: int
    sites: dict[str, int]
    """The port of each node's web server."""
    may_lag: bool = False
    """Whether reads may be stale by default, as on a replica or in an earlier release."""

    def __post_init__(self) -> None:
        self.rng = random.Random(f"{self.seed} {self.name}")
        self.memory: dict[str, Any] = {}
        """State that the workload can use for its own purposes."""
        self._count = 0

    def unique(self) -> int:
        """Return a number that no client has used before."""
        self._count += 1
        return self._count * NUMBERS + self.number

    def window(self, seconds: float) -> int:
        """Return the number of the current time window.

        In each window, the clients contend for a different set of rows.
        """
        return int((time.monotonic() - self.started) / seconds)

    def dawdle(self, seconds_max: float = 0.004) -> None:
        """Sometimes pause, so that other clients' operations can interleave."""
        if self.rng.random() < 0.3:
            time.sleep(self.rng.random() * seconds_max)


class Declined(Exception):
    """The client found that there was nothing to do: the operation failed, and changed nothing."""


@dataclass(frozen=True)
class Findings:
    """The results of checking a history."""

    violations: Sequence[str]
    missing: Sequence[str] = ()
    """Cases that the run was required to cover, but that did not occur."""


class Workload(ABC):
    """A workload must be stateless, because each client process has its own instance."""

    name: ClassVar[str]
    promise: ClassVar[str]
    """A one-line statement of the guarantee that the workload checks."""

    def prepare(self, seconds: float) -> None:  # noqa: B027 - most need nothing
        """Create the initial rows. This is called once, on one node."""

    @abstractmethod
    def choose(self, client: Client) -> tuple[str, Any]:
        """Return the next operation's action and argument, both JSON-serializable."""

    @abstractmethod
    def perform(self, client: Client, action: str, argument: Any) -> Any:
        """Perform an operation and return its JSON-serializable result.

        If this raises an exception, the exception determines the outcome.
        """

    def final(self) -> Any:
        """Return the JSON-serializable state at the end of the run."""
        return None

    @abstractmethod
    def judge(self, operations: Sequence[Operation], final: Any) -> Findings:
        """Check the clients' results against the workload's guarantees."""
