"""Writes a core's trace as JSON lines, reads it back, and replays it.

    core = RaftCore(..., trace=TraceWriter(file.write, node_id))
    replay(path.read_text().splitlines())

Each line is one event of `raftcore.recording`. Its key `node` holds the node's id, and its key `is`
the type of event. `replay` creates a core from the first line, repeats the recorded inputs with the
recorded log reads and random numbers, and raises `Divergence` at the first line where the core
behaves differently. A trace contains the data of all entries, and covers one run of a process.

The lines suffice to check a cluster against Ongaro's TLA+ specification (appendix B of the thesis),
although the project has no program for that. Merge the traces of all nodes so that each keeps its
order and every message is received after it is sent. The specification's variables map to events as
follows:

    currentTerm, state, votedFor,    `State`; a pre-candidate is a Follower
    commitIndex
    log                              `Persist`, which replaces everything from its first entry on;
                                     `InstallSnapshot` replaces the log by a committed prefix
    votesGranted, votesResponded     `State.votes`
    nextIndex, matchIndex            `State.followers`; the leader's own is `State.stable_index`
    messages                         `Send`, and `Called` of `receive`

Each of the specification's actions begins at this event:

    Restart                          `Started`
    Timeout                          an input that makes the node a candidate of a higher term
    BecomeLeader                     an input that makes it the leader; its no-op is a ClientRequest
    ClientRequest                    `Called` of `propose` that returns
    RequestVote, AppendEntries       `Send` of the message; a heartbeat is one without entries
    AdvanceCommitIndex               an input by which a node counts copies and commits
    UpdateTerm, Handle...            `Called` of `receive`, UpdateTerm first if the term is higher

The specification has no pre-votes and no reads, lets only leaders count copies, and writes to disk
at once, while a `Send` here can wait for a write (`after`). One input can correspond to several
actions.
"""

from __future__ import annotations

import json
import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from typing import TYPE_CHECKING, Any, cast

from raftcore import changes, config, effects, messages, recording, status, types
from raftcore.core import RaftCore
from raftcore.errors import RaftError
from raftcore.recording import (
    Called,
    Drawn,
    Event,
    LogChanged,
    LogRead,
    LogReadFailed,
    Started,
    State,
)

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader

__all__ = ["Divergence", "TraceError", "TraceWriter", "read", "replay"]

_MODULES = (types, messages, effects, config, changes, recording, status)


class TraceError(RaftError):
    """The lines are not a valid trace."""


class Divergence(RaftError):
    """The replayed core behaved differently from the recorded one."""

    def __init__(self, line: int, recorded: str, replayed: str) -> None:
        self.line = line
        """The number of the first line that differs, counted from 1."""
        self.recorded = recorded
        self.replayed = replayed
        super().__init__(
            f"The replay diverged at line {line}. The trace contains:\n    {recorded}\n"
            f"The replay produced:\n    {replayed}"
        )


class TraceWriter:
    """Writes one JSON line per event. Pass an instance to `RaftCore` as `trace`."""

    def __init__(self, write: Callable[[str], object], node_id: str) -> None:
        self._write = write
        self._node_id = node_id

    def __call__(self, event: Event) -> None:
        line = {"node": self._node_id, **encode(event)}
        self._write(json.dumps(line, separators=(",", ":")) + "\n")


def read(lines: Iterable[str]) -> Iterator[Event]:
    """Yield the events that a `TraceWriter` wrote, ignoring an incomplete last line."""
    unfinished: TraceError | None = None
    for number, line in enumerate(lines, 1):
        if unfinished is not None:
            raise unfinished
        try:
            value = json.loads(line)
        except ValueError as error:
            unfinished = TraceError(f"Line {number} is not a valid event: {error}")
            continue
        try:
            event = decode(value)
        except (ValueError, KeyError, TypeError) as error:
            raise TraceError(f"Line {number} is not a valid event: {error}") from error
        if not isinstance(event, Event):
            raise TraceError(f"Line {number} is not a valid event.")
        yield event


def replay(lines: Iterable[str]) -> RaftCore:
    """Replay a trace on a new core, and return that core in its final state.

    Raise `Divergence` at the first event that differs, and `TraceError` if the trace is invalid.
    """
    events = list(read(lines))
    if not events or not isinstance(events[0], Started):
        raise TraceError("The trace does not begin with a Started event.")
    if not any(isinstance(event, State) for event in events):
        raise TraceError("The trace ends before the core was created.")
    comparison = _Comparison(events)
    recorded_log = _RecordedLog(events)
    arguments = dict(events[0].arguments)
    core = RaftCore(
        arguments.pop("config"),
        cast("LogReader", recorded_log),
        rng=recorded_log.rng,
        trace=comparison,
        **arguments,
    )
    for event in events:
        if isinstance(event, Called):
            try:
                getattr(core, event.name)(*event.arguments, **dict(event.keywords))
            except Divergence:
                raise
            except Exception:  # noqa: S112 - the error was already compared with the trace
                continue
    comparison.end()
    return core


class _Comparison:
    """Compares each event of the replay with the recorded one."""

    def __init__(self, events: list[Event]) -> None:
        self._events = events
        self._next = 0
        self._first: Divergence | None = None

    def __call__(self, event: Event) -> None:
        if self._first is not None:
            # Later events, such as the error propagating through the core, are only consequences of
            # the first divergence.
            raise self._first
        number = self._next
        if number == len(self._events):
            # The recorded process exited in the middle of an input.
            return
        self._next += 1
        replayed, recorded = _text(event), _text(self._events[number])
        if recorded != replayed:
            self._first = Divergence(number + 1, recorded, replayed)
            raise self._first

    def end(self) -> None:
        """Raise `Divergence` unless every recorded event has been replayed."""
        if self._next < len(self._events):
            raise Divergence(self._next + 1, _text(self._events[self._next]), "nothing")


class _RecordedLog:
    """A `LogReader` that returns the recorded results. Its `rng` returns the recorded random
    numbers.
    """

    def __init__(self, events: list[Event]) -> None:
        reads = [event for event in events if isinstance(event, LogRead | LogReadFailed)]
        self._reads: deque[LogRead | LogReadFailed] = deque(reads)
        self._methods = {event.name for event in reads}
        self._changes: dict[str, deque[LogChanged]] = defaultdict(deque)
        for event in events:
            if isinstance(event, LogChanged):
                self._changes[event.name].append(event)
        self._looks: dict[str, tuple[int, Any]] = {}
        self.rng = _RecordedRandom(event for event in events if isinstance(event, Drawn))

    def __getattr__(self, name: str) -> Any:
        if name in self._methods:
            return self._read
        read_count, value = self._looks.get(name, (0, None))
        changes = self._changes[name]
        if changes and changes[0].look == read_count + 1:
            value = changes.popleft().value
        self._looks[name] = (read_count + 1, value)
        return value

    def _read(self, *_arguments: Any) -> Any:
        # `_Comparison` checks that the method and its arguments are the recorded ones.
        if not self._reads:
            raise ReplayedError("The replay made a log read that is not in the trace.")
        event = self._reads.popleft()
        if isinstance(event, LogRead):
            return event.value
        raise type(event.error, (ReplayedError,), {})(event.text)


class ReplayedError(Exception):
    """The base class of the errors that a replay raises in place of the log's recorded errors. Each
    subclass has the name of the recorded error's type.
    """


class _RecordedRandom(random.Random):
    def __init__(self, draws: Iterable[Drawn]) -> None:
        self._draws = deque(draws)
        super().__init__(0)

    def getrandbits(self, k: int, /) -> int:
        return int(self._draws.popleft().value) if self._draws else 0

    def random(self) -> float:
        return self._draws.popleft().value if self._draws else 0.0


# ---------------------------------------------------------------------- values as JSON


def _named(kind: type) -> Iterator[tuple[str, type]]:
    for module in _MODULES:
        for name, value in vars(module).items():
            if not isinstance(value, type) or value.__module__ != module.__name__:
                continue
            if is_dataclass(value) or issubclass(value, kind):
                yield name, value


_TYPES: dict[str, type] = dict(_named(Enum))
_SCALARS = frozenset({int, str, bool, float, type(None)})


def encode(value: Any) -> Any:
    """Convert a value to JSON data. A value of a non-JSON type becomes an object whose `is` key
    names the type.
    """
    if type(value) in _SCALARS:
        return value
    if isinstance(value, Enum):
        return {"is": type(value).__name__, "name": value.name}
    if is_dataclass(value):
        parts = {field.name: encode(getattr(value, field.name)) for field in fields(value)}
        return {"is": type(value).__name__, **parts}
    if isinstance(value, bytes):
        return {"is": "bytes", "hex": value.hex()}
    if isinstance(value, frozenset):
        return {"is": "set", "of": sorted(value)}
    if isinstance(value, tuple | list):
        return [encode(part) for part in value]
    return value


def decode(value: Any) -> Any:
    """Reverse `encode`, except that lists are returned as tuples."""
    if isinstance(value, list):
        return tuple(map(decode, value))
    if not isinstance(value, dict):
        return value
    match value["is"]:
        case "bytes":
            return bytes.fromhex(value["hex"])
        case "set":
            return frozenset(value["of"])
        case name:
            kind = _TYPES[name]
            if issubclass(kind, Enum):
                return kind[value["name"]]
            parts = {key: decode(part) for key, part in value.items() if key not in ("is", "node")}
            return kind(**parts)


def _text(event: Event) -> str:
    return json.dumps(encode(event), separators=(",", ":"))
