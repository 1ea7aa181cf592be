"""A complete driver: one `RaftCore` with its log, snapshots and state machine.

It takes any state machine with the methods of `Machine`, and any network: `send` brings a packet to
another node, and may lose it. One thread does everything and waits for the disk.
"""

import random
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any, Protocol

from raftcore import (
    Apply,
    Change,
    Compact,
    Config,
    EntryKind,
    InstallSnapshot,
    Malformed,
    Membership,
    Persist,
    RaftCore,
    ReadReady,
    ReadRefused,
    Refused,
    RoleChanged,
    Send,
    SendSnapshot,
    Snapshot,
    SnapshotMeta,
    TakeSnapshot,
    align,
)
from raftcore.codec import decode_message, encode_message
from raftcore.storage import (
    DiskSnapshots,
    LogNotCompacted,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotMissing,
    WriteAheadLog,
    starting_point,
)

REQUEST_ERRORS = (Refused, TypeError, ValueError)
"""The errors that the core raises for a bad request. They change nothing, so the node continues."""


class Machine(Protocol):
    def apply(self, command: bytes) -> Any: ...
    def query(self, query: Any) -> Any: ...
    def dump(self) -> bytes: ...
    def load(self, state: bytes) -> None: ...


class RequestFailed(Exception):
    """The request failed, or its outcome is unknown: the text says which."""


class Stopped(Exception):
    """This node has stopped."""


class Node:
    """The driver of one core. Each method takes the current time.

    `send` takes a packet for a member, and returns false if it knows that the packet is lost.
    """

    def __init__(
        self,
        config: Config,
        folder: Path,
        founders: Membership,
        machine: Machine,
        send: Callable[[str, bytes], bool],
        now_ms: int,
        *,
        seed: int | None = None,
        trace: Callable[[Any], None] | None = None,
    ) -> None:
        self.name, self.witness, self.machine = config.node_id, config.witness, machine
        self.send, self.now_ms = send, now_ms
        self.role_changed: Callable[[RoleChanged], None] = lambda _: None
        self.stopped: BaseException | None = None
        self.entries: dict[int, list[tuple[int, Future[Any]]]] = defaultdict(list)
        self.reads: dict[int, tuple[Any, Future[Any]]] = {}
        self.log = WriteAheadLog.open(folder / "log")
        self.snapshots = DiskSnapshots(folder / "snapshots")
        newest, self.damaged = starting_point(self.snapshots, self.log, witness=self.witness)
        align(self.log, newest)
        if newest is not None:
            self._load(newest)
        self.core = RaftCore(
            config,
            self.log,
            hard_state=self.log.hard_state,
            bootstrap=founders,
            applied_index=newest.index if newest else 0,
            rng=random.Random(seed),
            now_ms=now_ms,
            trace=trace,
        )
        with self._input(now_ms):
            if newest is not None:
                self.core.snapshot_taken(newest, now_ms)

    # ---------------------------------------------------------------- requests

    def propose(self, command: bytes, now_ms: int) -> Future[Any]:
        """Propose a command. The future has the state machine's result once this node
        applies it."""
        return self._append(self.core.propose, command, now_ms)

    def change(self, changes: Sequence[Change], now_ms: int) -> Future[Any]:
        """Change the membership. The future is done once the new membership is committed."""
        return self._append(self.core.change_membership, changes, now_ms)

    def read(self, query: Any, now_ms: int) -> Future[Any]:
        """Run a query as a linearizable read, which works on any member except a witness."""
        with self._input(now_ms):
            outcome = _outcome()
            self.reads[self.core.read_index(now_ms)] = query, outcome
        return outcome

    def transfer(self, to: str | None, now_ms: int) -> None:
        """Transfer leadership to `to`, or to the voter with the longest log if `to` is None.

        The callback `role_changed` reports when this node has stepped down.
        """
        with self._input(now_ms, *REQUEST_ERRORS):
            self.core.transfer_leadership(to, now_ms)

    # ---------------------------------------------------------------- events

    def receive(self, packet: bytes, now_ms: int) -> None:
        """Take a packet that another member gave to `send`.

        Raises `Malformed` for anything else.
        """
        length = int.from_bytes(packet[1:5])
        message, state = decode_message(packet[5 : 5 + length]), packet[5 + length :]
        if packet[0] == 0:
            with self._input(now_ms):
                self.core.receive(message, now_ms)
            return
        if not isinstance(message, Snapshot) or message.meta.size != len(state):
            raise Malformed("the state does not fit its snapshot")
        with self._input(now_ms):
            if self._keep(message.meta, state):
                self.core.snapshot_arrived(message, now_ms)

    def timer(self, now_ms: int) -> None:
        """Run the core's timers. Call this at the time that `core.next_timer()` returns."""
        with self._input(now_ms):
            self.core.handle_timer(now_ms)

    def stop(self, why: BaseException | None = None) -> None:
        """Stop the node and fail all waiting requests. `core` keeps its last state and role."""
        if self.stopped is None:
            self.stopped = why or Stopped("stop() was called")
            self.log.close()
            waiting = [*chain.from_iterable(self.entries.values()), *self.reads.values()]
            self.entries.clear()
            self.reads.clear()
            for _, outcome in waiting:
                outcome.set_exception(RequestFailed("unknown: this node has stopped"))

    # ---------------------------------------------------------------- effects

    @contextmanager
    def _input(self, now_ms: int, *harmless: type[Exception]) -> Iterator[None]:
        """Wrap one input to the core, and carry out its effects afterwards.

        Any error stops this node, unless the input itself raised one of the types in `harmless`.
        """
        if self.stopped is not None:
            raise Stopped(f"{self.name} has stopped: {self.stopped!r}")
        self.now_ms = now_ms
        try:
            yield
            harmless = ()  # an error in an effect is never the caller's
            while effects := self.core.take_effects():
                for effect in effects:
                    self._carry_out(effect)
        except harmless:
            raise
        except Exception as error:  # InvariantViolation, LogFailed, ...
            self.stop(error)
            raise

    def _append(self, method: Any, what: Any, now_ms: int) -> Future[Any]:
        with self._input(now_ms, *REQUEST_ERRORS):
            index, term = method(what, now_ms)
            outcome = _outcome()
            self.entries[index].append((term, outcome))
        return outcome

    def _carry_out(self, effect: Any) -> None:
        match effect:
            case Persist():
                self.log.append(effect.hard_state, effect.entries)
                self.log.sync()
                self.core.persisted(effect.ticket, self.now_ms)
            case Send():
                self._send(effect.to, effect.message)
            case Apply():
                for entry in effect.entries:
                    command = entry.kind is EntryKind.COMMAND
                    result = self.machine.apply(entry.data) if command else None
                    for term, outcome in self.entries.pop(entry.index, ()):
                        if term == entry.term:
                            _settle(outcome, result)
                        else:
                            _settle(outcome, RequestFailed("lost: another entry has this index"))
                self.core.applied(effect.entries[-1].index)
            case ReadReady():
                query, outcome = self.reads.pop(effect.read_id)
                try:
                    _settle(outcome, self.machine.query(query))
                except Exception as error:  # a query changes nothing, so the node continues
                    _settle(outcome, error)
            case ReadRefused():
                _settle(self.reads.pop(effect.read_id)[1], RequestFailed(effect.reason))
            case RoleChanged():
                self.role_changed(effect)
            case TakeSnapshot():
                state = self.machine.dump()
                meta = self.core.snapshot_meta(self.core.applied_index, len(state))
                if meta is not None and self._keep(meta, state):
                    self.core.snapshot_taken(meta, self.now_ms)
                else:
                    self.core.snapshot_failed(self.now_ms)
            case Compact():
                with suppress(LogNotCompacted):  # the next Compact tries again
                    self.log.compact(effect.meta, effect.through)
            case SendSnapshot():
                try:
                    ok = self._send(effect.to, effect.message, self._read(effect.message.meta))
                except (SnapshotFailed, SnapshotMissing, SnapshotDamaged):
                    ok = False
                self.core.snapshot_sent(effect.to, effect.message, self.now_ms, ok=ok)
            case InstallSnapshot():
                self.log.reset(effect.meta)
                self.log.sync()
                self.core.persisted(effect.ticket, self.now_ms)
                self._load(effect.meta)
                self.core.applied(effect.meta.index)
                for index in [i for i in self.entries if i <= effect.meta.index]:
                    for _, outcome in self.entries.pop(index):
                        _settle(outcome, RequestFailed("unknown: a snapshot replaced this entry"))

    def _send(self, to: str, message: Any, state: bytes | None = None) -> bool:
        """Send a packet whose first byte tells the receiver whether it carries a
        snapshot's state."""
        encoded = encode_message(message)
        head = (0 if state is None else 1).to_bytes(1) + len(encoded).to_bytes(4)
        return self.send(to, head + encoded + (state or b""))

    def _keep(self, meta: SnapshotMeta, state: bytes) -> bool:
        """Store a snapshot durably. Return False if that fails, for instance on a full disk."""
        try:
            writer = self.snapshots.begin(meta)
            writer.write(state)
            writer.commit()
        except SnapshotFailed:
            return False
        return True

    def _read(self, meta: SnapshotMeta) -> bytes:
        with closing(self.snapshots.open(meta)) as reader:
            return reader.read(meta.size)

    def _load(self, meta: SnapshotMeta) -> None:
        if not self.witness:  # a witness has no state
            self.machine.load(self._read(meta))


def _outcome() -> Future[Any]:
    outcome: Future[Any] = Future()
    outcome.set_running_or_notify_cancel()  # a caller cannot cancel it
    return outcome


def _settle(outcome: Future[Any], result: Any) -> None:
    if isinstance(result, Exception):
        outcome.set_exception(result)
    else:
        outcome.set_result(result)
