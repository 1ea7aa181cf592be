"""A linearizability checker: the algorithm of Wing and Gong with Lowe's memoization.

Wing and Gong (1993) search for a valid order by trying, as the next operation, each one that was
called before the earliest remaining return. Lowe (2017) makes this practical: if two orders of the
same operations lead to the same state, only one needs to be explored. A map is linearizable if and
only if each key is (locality, Herlihy and Wing), so keys are checked separately.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from tests.support.linearizability.history import Action, Cas, Get, Operation, Put, Value

STEPS_MAX = 5_000_000
"""The search raises `Undecided` after this many steps."""


class Undecided(Exception):
    """The history has too many concurrent operations to be checked."""


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of the search for one key."""

    linearizable: bool
    order: tuple[Operation, ...]
    """A valid order of all operations, or else the longest valid prefix that was found."""
    state: Value
    """The key's value after the operations in `order`."""
    steps: int
    """The number of operations that the search tried."""


def apply(state: Value, action: Action) -> tuple[Value, Value]:
    """Apply an action to a register, and return its next state and the result."""
    match action:
        case Get():
            return state, state
        case Put(value=value):
            return value, None
        case Cas(expected=expected, value=value):
            return (value, True) if state == expected else (state, False)


def by_key(history: Iterable[Operation]) -> dict[object, list[Operation]]:
    """Split a history by key, so that each key can be checked separately."""
    parts: dict[object, list[Operation]] = {}
    for operation in history:
        parts.setdefault(operation.action.key, []).append(operation)
    return parts


def relevant(part: Sequence[Operation]) -> list[Operation]:
    """Return a key's operations, except for irrelevant operations with an unknown outcome.

    A read with an unknown outcome is always irrelevant. Such a write is irrelevant if its value was
    never read and the history has no compare-and-set, because a valid order stays valid without the
    write. Each unknown outcome that remains may double the search space.
    """
    compared = any(isinstance(operation.action, Cas) for operation in part)
    read = {operation.result for operation in part if operation.known}

    def matters(operation: Operation) -> bool:
        match operation.action:
            case Get():
                return operation.known
            case Put(value=value):
                return operation.known or compared or value in read
            case Cas():
                return True

    return [operation for operation in part if matters(operation)]


class _Search:
    """A linked list of calls and returns in time order, from which operations can be removed."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.operations = operations
        # At equal times the call comes first: such operations overlap.
        events = [(o.called, 0, number) for number, o in enumerate(operations)]
        events += [(o.returned, 1, number) for number, o in enumerate(operations) if o.known]  # type: ignore[misc]
        events.sort()
        count = len(events)
        self.number = [number for _, _, number in events]
        self.is_return = [is_return for _, is_return, _ in events]
        # Position `count` is the sentinel at both ends of the list.
        self.following = [*range(1, count + 1), 0]
        self.preceding = [count, *range(count)]
        self.end = count
        self.return_of = {
            number: at for at, (_, is_return, number) in enumerate(events) if is_return
        }
        self.left = len(self.return_of)

    def lift(self, call: int) -> None:
        returned = self.return_of.get(self.number[call])
        self._unlink(call)
        if returned is not None:
            self._unlink(returned)
            self.left -= 1

    def restore(self, call: int) -> None:
        returned = self.return_of.get(self.number[call])
        if returned is not None:
            self._link(returned)
            self.left += 1
        self._link(call)

    def _unlink(self, at: int) -> None:
        self.following[self.preceding[at]] = self.following[at]
        self.preceding[self.following[at]] = self.preceding[at]

    def _link(self, at: int) -> None:
        self.following[self.preceding[at]] = at
        self.preceding[self.following[at]] = at


def judge(part: Sequence[Operation], initial: Value = None) -> SearchResult:
    """Search for a valid order of one key's operations. Raise `Undecided` at the step limit."""
    operations = relevant(part)
    search = _Search(operations)
    state = initial
    taken = 0
    steps = 0
    path: list[tuple[int, Value]] = []
    seen: set[tuple[int, Value]] = set()
    best: tuple[Operation, ...] = ()
    best_state = initial
    at = search.following[search.end]
    while search.left:
        if at != search.end and not search.is_return[at]:
            operation = operations[search.number[at]]
            after, result = apply(state, operation.action)
            steps += 1
            if steps > STEPS_MAX:
                raise Undecided(f"{len(operations)} operations, {steps} steps")
            place = (taken | 1 << search.number[at], after)
            if (operation.known and result != operation.result) or place in seen:
                at = search.following[at]
                continue
            seen.add(place)
            path.append((at, state))
            search.lift(at)
            taken, state = place
            at = search.following[search.end]
        elif not path:
            return SearchResult(False, best, best_state, steps)
        else:
            # No remaining call can precede this return, so backtrack. The longest order is copied
            # only at a dead end, because copying it at every step would take quadratic time.
            if len(path) > len(best):
                best = tuple(operations[search.number[call]] for call, _ in path)
                best_state = state
            at, state = path.pop()
            taken ^= 1 << search.number[at]
            search.restore(at)
            at = search.following[at]
    order = tuple(operations[search.number[call]] for call, _ in path)
    return SearchResult(True, order, state, steps)


@dataclass(frozen=True, slots=True)
class Counterexample:
    """A reduced history of one key that is not linearizable."""

    key: object
    operations: tuple[Operation, ...]
    result: SearchResult

    def __str__(self) -> str:
        order = self.result.order
        state = self.result.state
        left = [operation for operation in self.operations if operation not in order]
        lines = [
            f"Key {self.key} is not linearizable.  What happened, in the order of calls:",
            *(f"    {operation}" for operation in self.operations),
            "The longest order that explains what clients were told:",
            *(f"    {operation}" for operation in order),
            f"Then the value is {state}, and nothing of what is left can be next:",
        ]
        first_return = min((o.returned for o in left if o.returned is not None), default=None)
        for operation in left:
            if first_return is not None and operation.called > first_return:
                lines.append(f"    {operation} (called only after another returned)")
                continue
            _, result = apply(state, operation.action)
            would = f"it would give {result}" if result != operation.result else "leads nowhere"
            lines.append(f"    {operation} ({would})")
        return "\n".join(lines)


def find_counterexample(
    history: Iterable[Operation], initial: Value = None
) -> Counterexample | None:
    """Return a small non-linearizable part of a map's history, or None if there is none."""
    for key, part in by_key(history).items():
        if not judge(part, initial).linearizable:
            small = _reduce(part, initial)
            return Counterexample(key, tuple(small), judge(small, initial))
    return None


def until(part: Iterable[Operation], time: float) -> list[Operation]:
    """Return the history as of `time`. Operations still in progress have an unknown outcome."""
    return [
        o
        if o.returned is not None and o.returned <= time
        else Operation(o.client, o.action, o.called, None)
        for o in part
        if o.called <= time
    ]


def _reduce(part: Sequence[Operation], initial: Value) -> list[Operation]:
    """Return the shortest non-linearizable prefix, without the operations that it does not need.

    This is sound because a linearizable history stays linearizable when it is cut to a prefix, or
    when a `_removable` operation is dropped.
    """
    returns = sorted({o.returned for o in part if o.returned is not None})
    low, high = 0, len(returns) - 1
    while low < high:
        middle = (low + high) // 2
        if judge(until(part, returns[middle]), initial).linearizable:
            low = middle + 1
        else:
            high = middle
    small = sorted(relevant(until(part, returns[low])), key=lambda o: o.called)
    # Drop reads first, so that the writes which they observed become removable too.
    for operation in sorted(small, key=lambda o: not isinstance(o.action, Get)):
        without = [other for other in small if other is not operation]
        if _removable(operation, without) and not judge(without, initial).linearizable:
            small = without
    return small


def _removable(operation: Operation, others: Sequence[Operation]) -> bool:
    """Return whether any valid order remains valid when this operation is dropped from it."""
    match operation.action:
        case Get():
            return True
        case Put(value=value):
            compared = any(isinstance(other.action, Cas) for other in others)
            return not compared and all(other.result != value for other in others if other.known)
        case Cas():
            # A failed compare-and-set changes nothing.
            return operation.known and operation.result is False
