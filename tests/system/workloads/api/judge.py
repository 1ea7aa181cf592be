"""Checks a flow's history: a request may fail, but no read is stale and no update is lost."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from tests.support.linearizability import history as linear
from tests.support.linearizability.checker import find_counterexample
from tests.system.workloads.history import UNEXPECTED, Operation, Outcome

ROW_TABLES = ("documents", "orders")
"""The tables whose fields are keys."""


@dataclass(frozen=True)
class Violations:
    """What was wrong in the history of one flow."""

    counterexample: str | None
    """A small part of the history that is not linearizable."""
    lost_updates: list[str]
    unexpected: list[str]

    def all(self) -> list[str]:
        found = [self.counterexample] if self.counterexample else []
        return [*found, *self.lost_updates, *self.unexpected]


def judge(operations: Sequence[Operation], stored: Mapping[str, str]) -> Violations:
    """Check a history. `stored` has the final value of each field of the rows that exist."""
    return Violations(
        counterexample=counterexample(operations),
        lost_updates=lost_updates(operations, stored),
        unexpected=[str(o) for o in operations if o.error.startswith(UNEXPECTED)],
    )


def counterexample(operations: Sequence[Operation]) -> str | None:
    found = find_counterexample(access for o in operations for access in _accesses(o))
    return None if found is None else str(found)


def _accesses(operation: Operation) -> Iterator[linear.Operation]:
    """Yield the reads and writes of single keys that a request has made, or may have made."""
    label = f"{operation.argument['request']} on {operation.argument['server']}"
    for key, value in (operation.result or {}).items():
        yield linear.Operation(label, linear.Get(key), operation.called, operation.returned, value)
    if operation.action == "write" and not operation.failed:
        returned = operation.returned if operation.ok else None
        for key, value in operation.argument["values"].items():
            yield linear.Operation(label, linear.Put(key, value), operation.called, returned)


def lost_updates(operations: Sequence[Operation], stored: Mapping[str, str]) -> list[str]:
    """Describe each acknowledged write to a field that is missing from the database in the end.

    A row has one client, whose last write must therefore be stored, unless that client has sent a
    further write whose outcome is unknown.
    """
    last_writes: dict[str, Operation] = {}
    for operation in operations:
        for key in operation.argument.get("values", ()):
            if operation.ok:
                last_writes[key] = operation
            elif operation.outcome is Outcome.UNKNOWN:
                last_writes.pop(key, None)
    return [
        f"An update was lost: {key} is {stored.get(key)!r} after {write}"
        for key, write in last_writes.items()
        if key.startswith(ROW_TABLES) and stored.get(key) != write.argument["values"][key]
    ]
