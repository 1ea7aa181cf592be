"""Stands between a test's commits and the applier, and has them fail as `faults.inject` asks."""

from __future__ import annotations

import threading
from enum import Enum
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.client import Outcome
from raftdjango.entries import (
    ApplyResult,
    ApplyResultKind,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Command,
    Insert,
    InsertStaged,
    Statement,
    WriteSet,
    decode_command,
)
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.wire.commit_token import CommitToken

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.entries import Row

INJECTED = "(injected by raftdjango.testing.faults)"


class Fault(Enum):
    """Errors that a commit can be made to raise."""

    CONFLICT = "TransactionConflict: another transaction changed the same row first"
    CONSTRAINT_CONFLICT = "ConstraintConflict: another transaction took the same unique value first"
    UNAVAILABLE = "ClusterUnavailable: no majority answered"
    UNCERTAIN = "CommitUncertain: whether it was made is not known"


class InjectedOutcome(Outcome):
    """A conflict that a test has asked for. No replay may hide it from the project's code."""

    __slots__ = ()


class Injection:
    """A fault that is switched on, and how often it has happened."""

    def __init__(
        self,
        fault: Fault,
        times: int | None,
        *,
        applied: bool,
        before: Callable[[], object] | None = None,
    ) -> None:
        self.fault = fault
        self.times = times
        self.applied = applied
        self.before = before
        self.happened = 0

    @property
    def is_spent(self) -> bool:
        """Whether the fault has happened as often as the test has asked."""
        return self.times is not None and self.happened >= self.times

    def meet(
        self,
        using: str,
        command: Command,
        applied_index: Callable[[], int],
        apply: Callable[[], Outcome],
    ) -> Outcome:
        """Return or raise the fault in place of a commit. Calling `apply` would make the commit."""
        if self.fault is Fault.UNAVAILABLE:
            raise ClusterUnavailable(f"Nothing was written: no majority answered {INJECTED}.")
        if self.fault is Fault.UNCERTAIN:
            if self.applied:
                apply()
            raise CommitUncertain(
                f"The write may or may not have been made: no answer came in time {INJECTED}.",
                str(CommitToken(using, command.proposal_id, command.expires_at_ms)),
            )
        # A retry need not wait for the write that supposedly came first.
        index = applied_index()
        assert isinstance(command.body, WriteSet)
        verdict = self._verdict(command.body)
        return InjectedOutcome(verdict, log_index=index, winner_index=index)

    def _verdict(self, write_set: WriteSet) -> ApplyResult:
        table, key, columns = _first_row(write_set)
        if self.fault is Fault.CONFLICT:
            message = "" if table else f"Another transaction came first {INJECTED}. Run it again."
            return ApplyResult(ApplyResultKind.CONFLICT, table=table, key=key, message=message)
        names = ", ".join(f"{table}.{column}" for column in columns)
        message = f"UNIQUE constraint failed: {names}"
        return ApplyResult(
            ApplyResultKind.CONSTRAINT_CONFLICT, table=table, key=key, message=message
        )


_lock = threading.Lock()
_winners = threading.local()
"""Marks the threads that run an injection's `before`, whose commits meet no fault."""
_injections: dict[str, list[Injection]] = {}


def switch_on(using: str, injection: Injection) -> None:
    """Have the database's commits meet this fault, after those that are switched on already."""
    with _lock:
        _injections.setdefault(using, []).append(injection)


def switch_off(using: str, injection: Injection) -> None:
    """Undo `switch_on`."""
    with _lock:
        _injections[using].remove(injection)
        if not _injections[using]:
            del _injections[using]


def apply_or_fail(
    using: str,
    command: bytes,
    *,
    applied_index: Callable[[], int],
    apply: Callable[[], Outcome],
    unlock: Callable[[], None],
) -> Outcome:
    """Apply a command, unless a fault is switched on for it."""
    if using not in _injections or getattr(_winners, "spared", False):
        return apply()
    decoded = decode_command(command)
    injection = _next(using) if isinstance(decoded.body, WriteSet) else None
    if injection is None:
        return apply()
    if injection.before is not None:
        unlock()  # The other thread's write is to come first.
        _elsewhere(injection.before)
    return injection.meet(using, decoded, applied_index, apply)


def are_injected(using: str) -> bool:
    """Return whether a fault is switched on for the database."""
    return using in _injections


def _next(using: str) -> Injection | None:
    with _lock:
        for injection in _injections.get(using, ()):
            if not injection.is_spent:
                injection.happened += 1
                return injection
    return None


def _elsewhere(write: Callable[[], object]) -> None:
    """Run `write` in another thread, on that thread's own connections, and wait for it."""
    errors: list[BaseException] = []

    def run() -> None:
        _winners.spared = True
        try:
            write()
        except BaseException as error:
            errors.append(error)
        finally:
            connections.close_all()

    thread = threading.Thread(target=run)
    thread.start()
    thread.join()
    if errors:
        raise errors[0]


def _first_row(write_set: WriteSet) -> tuple[str, Row, tuple[str, ...]]:
    """Return the table, key and key columns of a written row, for the conflict's message."""
    for operation in write_set.operations:
        if isinstance(operation, Statement):
            continue
        table = operation.table
        key: Row = ()
        if isinstance(operation, Insert):
            key = table.key_of(operation.row)
        elif isinstance(operation, BlindUpdate | BlindDelete):
            key = operation.keys[0]
        elif not isinstance(operation, BlindInsert | ChangeWhere | InsertStaged):
            key = operation.key
        return table.name, key, tuple(table.columns[position] for position in table.key)
    return "", (), ()
