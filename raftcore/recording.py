"""Records what a core does as a sequence of events, for `RaftCore(trace=...)`.

The events cover everything that enters the core (inputs, log reads, random bits), everything that
leaves it, and its state after each input. `raftcore.trace` replays the inputs and checks that the
outputs and states are the same. A core without a trace has no hooks, so it incurs no overhead.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, cast

from raftcore.types import NodeId, Role

if TYPE_CHECKING:
    from raftcore.core import RaftCore
    from raftcore.storage.protocol import LogReader

NOT_RECORDED = frozenset({"next_timer"})
"""The public methods of `RaftCore` that are not recorded, because they change nothing. All others
are recorded as inputs. No input may call another, or a replay would run the inner one twice.
"""


@dataclass(frozen=True, slots=True)
class Started:
    """A core was created with these constructor arguments."""

    arguments: tuple[tuple[str, Any], ...]


@dataclass(frozen=True, slots=True)
class Called:
    """The driver called the core's method `name`."""

    name: str
    arguments: tuple[Any, ...]
    keywords: tuple[tuple[str, Any], ...]


@dataclass(frozen=True, slots=True)
class Returned:
    """The method of the preceding `Called` returned this value. For `take_effects`, the value is
    the list of effects.
    """

    value: Any


@dataclass(frozen=True, slots=True)
class Raised:
    """The method of the preceding `Called` raised this error."""

    error: str
    text: str


@dataclass(frozen=True, slots=True)
class LogRead:
    """The core called a method of the log, which returned `value`."""

    name: str
    arguments: tuple[Any, ...]
    value: Any


@dataclass(frozen=True, slots=True)
class LogReadFailed:
    """The core called a method of the log, which raised an error."""

    name: str
    arguments: tuple[Any, ...]
    error: str
    text: str


@dataclass(frozen=True, slots=True)
class LogChanged:
    """The core read an attribute of the log for the first time, or found that its value had
    changed.
    """

    name: str
    look: int
    """Which read of this attribute first returned the value, counting from 1."""
    value: Any


@dataclass(frozen=True, slots=True)
class Drawn:
    """The core drew a random integer of `bits` bits or, if `bits` is 0, a float below 1."""

    bits: int
    value: float


@dataclass(frozen=True, slots=True)
class State:
    """The node's state (paper, Figure 2), recorded after each input that changed it."""

    role: Role
    current_term: int
    voted_for: NodeId | None
    leader: NodeId | None
    last_index: int
    last_term: int
    stable_index: int
    commit_index: int
    applied_index: int
    membership_index: int
    first_index: int
    snapshot_index: int
    """The last index that the newest snapshot covers, or 0 if there is no snapshot."""
    votes: tuple[tuple[NodeId, bool], ...]
    """On a candidate, each voter that has responded and whether it granted its vote."""
    followers: tuple[tuple[NodeId, str, int, int], ...]
    """On a leader, each follower's id, progress state, next index and match index."""


Event = Started | Called | Returned | Raised | LogRead | LogReadFailed | LogChanged | Drawn | State
Trace = Callable[[Event], None]


def begin(
    trace: Trace, log: LogReader, rng: random.Random, **arguments: Any
) -> tuple[LogReader, random.Random]:
    """Record a core's creation, and return wrappers of `log` and `rng` that record each use."""
    trace(Started(tuple(arguments.items())))
    return cast("LogReader", _Log(log, trace)), _Random(rng, trace)


def attach(core: RaftCore, trace: Trace) -> None:
    """Wrap the core's public methods, so that each call is recorded from now on."""
    recorder = _Recorder(core, trace)
    for name, method in vars(type(core)).items():
        if callable(method) and not name.startswith("_") and name not in NOT_RECORDED:
            setattr(core, name, recorder.recorded(name, getattr(core, name)))
    recorder.look()


class _Recorder:
    def __init__(self, core: RaftCore, trace: Trace) -> None:
        self._core = core
        self._trace = trace
        self._last: State | None = None

    def recorded(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **keywords: Any) -> Any:
            self._trace(Called(name, arguments, tuple(keywords.items())))
            try:
                value = method(*arguments, **keywords)
            except Exception as error:
                # A replay compares the text of the error, so rewording an error that one of the
                # core's methods raises would make existing traces diverge.
                self._trace(Raised(type(error).__name__, str(error)))
                raise
            if value is not None:
                self._trace(Returned(value))
            self.look()
            return value

        return call

    def look(self) -> None:
        """Record the node's `State` if it has changed since it was last recorded."""
        state = _state_of(self._core)
        if state != self._last:
            self._last = state
            self._trace(state)


def _state_of(core: RaftCore) -> State:
    node = core._node
    log, leader_state = node.log, node.leader_state
    progress = leader_state.progress if leader_state is not None else {}
    return State(
        role=node.role,
        current_term=node.current_term,
        voted_for=node.voted_for,
        leader=node.leader,
        last_index=log.last_index,
        last_term=log.last_term,
        stable_index=log.stable_index,
        commit_index=log.commit_index,
        applied_index=core.applied_index,
        membership_index=core.membership_index,
        first_index=log.first_index,
        snapshot_index=log.snapshot_index,
        votes=tuple(sorted(node.votes.items())),
        followers=tuple(
            (member, follower.state.name, follower.next_index, follower.match_index)
            for member, follower in progress.items()
        ),
    )


class _Log:
    """A proxy for a `LogReader` that records each method call and each change of an attribute."""

    def __init__(self, log: LogReader, trace: Trace) -> None:
        self._log = log
        self._trace = trace
        self._looks: dict[str, tuple[int, Any]] = {}

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._log, name)
        if callable(value):
            return self._read(name, value)
        read_count, previous_value = self._looks.get(name, (0, None))
        self._looks[name] = (read_count + 1, value)
        if not read_count or value != previous_value:
            self._trace(LogChanged(name, read_count + 1, value))
        return value

    def _read(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any) -> Any:
            try:
                value = method(*arguments)
            except Exception as error:
                self._trace(LogReadFailed(name, arguments, type(error).__name__, str(error)))
                raise
            self._trace(LogRead(name, arguments, value))
            return value

        return call


class _Random(random.Random):
    """A random generator that delegates to another generator and records the results, so that
    tracing does not change the numbers.
    """

    def __init__(self, rng: random.Random, trace: Trace) -> None:
        self._rng = rng
        self._trace = trace
        super().__init__(0)

    def getrandbits(self, k: int, /) -> int:
        value = self._rng.getrandbits(k)
        self._trace(Drawn(k, value))
        return value

    def random(self) -> float:
        value = self._rng.random()
        self._trace(Drawn(0, value))
        return value
