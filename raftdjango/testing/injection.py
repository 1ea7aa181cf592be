"""Intercepts a test's commits and waits for current data, to implement `faults.inject()`."""

from __future__ import annotations

import threading
from enum import Enum
from typing import TYPE_CHECKING

from django.db import connections

from raftdjango.backends.node_client import Outcome
from raftdjango.backends.sqlite3.apply_errors import RETRY_ADVICE
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import (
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
from raftdjango.formats.wire.commit_token import CommitToken
from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.entries import Row

INJECTED_NOTE = "(injected by raftdjango.testing.faults)"


class Fault(Enum):
    """The failures that can be injected into a commit or, for `FAILED_WAIT`, into a read."""

    CONFLICT = "TransactionConflict: Another transaction modified the same row first."
    CONSTRAINT_CONFLICT = "ConstraintConflict: Another transaction saved the same unique value."
    UNAVAILABLE = "ClusterUnavailable: A majority of the cluster did not respond."
    UNCERTAIN = "CommitUncertain: The write may or may not have been committed."
    FAILED_WAIT = "ClusterUnavailable: A read could not confirm that the data is current."


class InjectedOutcome(Outcome):
    """The outcome of an injected conflict. Replaying the transaction must not hide the conflict."""

    __slots__ = ()


class Injection:
    """An injected fault. The `happened` attribute counts how often it has been triggered."""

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
    def is_exhausted(self) -> bool:
        """Whether the fault has been triggered the requested number of times."""
        return self.times is not None and self.happened >= self.times

    def trigger(
        self,
        using: str,
        command: Command,
        applied_index: Callable[[], int],
        apply: Callable[[], Outcome],
    ) -> Outcome:
        """Fail a commit by raising the fault's exception or returning a conflict outcome.

        `apply` performs the real commit. It is only called for `uncertain` with `applied=True`.
        """
        # These messages start with the same prefixes as the real errors, because other code matches
        # on those prefixes.
        if self.fault is Fault.UNAVAILABLE:
            raise ClusterUnavailable(
                f"Nothing was written: A majority of the cluster did not respond {INJECTED_NOTE}."
            )
        if self.fault is Fault.UNCERTAIN:
            if self.applied:
                apply()
            raise CommitUncertain(
                f"The write may or may not have been made: The request timed out {INJECTED_NOTE}.",
                str(CommitToken(using, command.proposal_id, command.expires_at_ms)),
            )
        # Report an index that has already been applied, so that a retry does not wait for a
        # conflicting write that may not exist.
        index = applied_index()
        assert isinstance(command.body, WriteSet)
        result = self._conflict_result(command.body)
        return InjectedOutcome(result, log_index=index, winner_index=index)

    def _conflict_result(self, write_set: WriteSet) -> ApplyResult:
        table, key, columns = _first_row(write_set)
        if self.fault is Fault.CONFLICT:
            if table:
                message = ""  # The backend builds the message from the table and the key.
            else:
                message = (
                    f"A conflicting transaction committed first {INJECTED_NOTE}. {RETRY_ADVICE}"
                )
            return ApplyResult(ApplyResultKind.CONFLICT, table=table, key=key, message=message)
        names = ", ".join(f"{table}.{column}" for column in columns)
        # This imitates SQLite's error message and must not be reworded.
        message = f"UNIQUE constraint failed: {names}"
        return ApplyResult(
            ApplyResultKind.CONSTRAINT_CONFLICT, table=table, key=key, message=message
        )


_lock = PerProcess(threading.Lock)
_thread_state = threading.local()
"""Marks threads that run an injection's `before` callback. Their commits never trigger a fault."""
_injections_by_alias: dict[str, list[Injection]] = {}


def activate(using: str, injection: Injection) -> None:
    """Queue an injection, which takes effect once all earlier injections are exhausted."""
    with _lock.get():
        _injections_by_alias.setdefault(using, []).append(injection)


def deactivate(using: str, injection: Injection) -> None:
    """Remove an injection that was added by `activate()`."""
    with _lock.get():
        _injections_by_alias[using].remove(injection)
        if not _injections_by_alias[using]:
            del _injections_by_alias[using]


def apply_or_fail(
    using: str,
    command: bytes,
    *,
    applied_index: Callable[[], int],
    apply: Callable[[], Outcome],
    unlock: Callable[[], None],
) -> Outcome:
    """Trigger the next injected fault if there is one, and otherwise apply the command."""
    if using not in _injections_by_alias or getattr(_thread_state, "is_exempt", False):
        return apply()
    decoded = decode_command(command)
    is_commit = isinstance(decoded.body, WriteSet)
    injection = _claim_next_injection(using, is_wait=False) if is_commit else None
    if injection is None:
        return apply()
    if injection.before is not None:
        unlock()  # Release this transaction's locks so that the callback can write.
        _run_in_thread(injection.before)
    return injection.trigger(using, decoded, applied_index, apply)


def fail_wait_if_injected(using: str) -> None:
    """Raise `ClusterUnavailable` if the next wait for current data is meant to fail."""
    if using not in _injections_by_alias or getattr(_thread_state, "is_exempt", False):
        return
    if _claim_next_injection(using, is_wait=True):
        raise ClusterUnavailable(f"A majority of the cluster did not respond {INJECTED_NOTE}.")


def has_injections(using: str) -> bool:
    """Return whether any injection is active for the database."""
    return using in _injections_by_alias


def _claim_next_injection(using: str, *, is_wait: bool) -> Injection | None:
    """Count and return the first injection that can still fail a wait, or else a commit."""
    with _lock.get():
        for injection in _injections_by_alias.get(using, ()):
            fails_waits = injection.fault is Fault.FAILED_WAIT
            if fails_waits == is_wait and not injection.is_exhausted:
                injection.happened += 1
                return injection
    return None


def _run_in_thread(write: Callable[[], object]) -> None:
    """Run `write` in a new thread with its own connections, and wait for the thread to finish."""
    errors: list[BaseException] = []

    def run() -> None:
        _thread_state.is_exempt = True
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
    """Return the table, key and key columns of the first written row, for use in error messages."""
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
