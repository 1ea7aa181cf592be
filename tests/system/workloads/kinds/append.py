"""Transactions that append to lists and read them. The checker looks for dependency cycles."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from django.db import transaction
from django.db.models import F, Max, QuerySet, Value
from django.db.models.functions import Concat

from raftdjango.transaction import atomic_retry, transaction_mode
from tests.system.workloads.anomalies import find_anomalies
from tests.system.workloads.dependencies import Append, Read, Step, Transaction
from tests.system.workloads.history import Operation
from tests.system.workloads.kinds.base import Client, Findings, Workload
from tests.system.workloads.models import Numbers, Place

WINDOW_S = 5.0
"""Clients move on to new lists before the lists get long."""
PER_WINDOW = 4


FAR = 1_000_000
MAY_LAG = " that may lag"
"""The suffix of the actions of a client whose reads may be stale by default."""


class Appends(Workload):
    """A list with an even key is a single row. A list with an odd key has a row per element.

    Those rows are selected by a condition, and a new row's position is found by counting them. Two
    concurrent appends would therefore be phantoms to each other.
    """

    name = "append"
    promise = "atomic(): strict serializability; only a replica's read-only blocks may be old"
    first_key = 0

    def mode(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def choose(self, client: Client) -> tuple[str, Any]:
        rng = client.rng
        first = self.first_key + client.window(WINDOW_S) * PER_WINDOW
        keys = [first + rng.randrange(PER_WINDOW) for _ in range(rng.choice([1, 2, 2, 3, 4]))]
        kinds = rng.choices(["read", "append", "read and append"], [5, 3, 2], k=len(keys))
        steps = [
            [kind, key] if kind == "read" else [kind, key, client.unique()]
            for kind, key in zip(kinds, keys, strict=True)
        ]
        single = ["read"] if keys[0] % 2 else ["read", "append"]
        if len(steps) == 1 and kinds[0] in single and rng.random() < 0.5:
            action = "statement"
        else:
            (action,) = rng.choices(["block", "retried", "in turn"], [7, 2, 1])
        return action + MAY_LAG * client.may_lag, steps

    def perform(self, client: Client, action: str, argument: Any) -> Any:
        action = action.removesuffix(MAY_LAG)
        if action == "statement":
            return [self._step(client, *argument[0])]
        with self.mode():
            if action in {"retried", "in turn"}:
                retry = atomic_retry(attempts=9, exclusive_after=0 if action == "in turn" else 3)
                return retry(self._steps)(client, argument)
            with transaction.atomic():
                return self._steps(client, argument)

    def _steps(self, client: Client, steps: list[Any]) -> list[Any]:
        return [self._step(client, *step) for step in steps]

    def _step(self, client: Client, kind: str, key: int, element: int | None = None) -> Any:
        client.dawdle()
        if kind == "append":
            assert element is not None
            self.append(client, key, element)
            return None
        if kind == "read":
            return self.read(key)
        assert element is not None
        return self.read_and_append(client, key, element)

    def append(self, client: Client, key: int, element: int) -> None:
        if key % 2 == 0:
            longer = Concat(F("text"), Value(f" {element}"))
            if not Numbers.objects.filter(pk=key).update(text=longer):
                Numbers.objects.create(pk=key, text=f" {element}")
            return
        rows = Place.objects.filter(list=key)
        if client.rng.random() < 0.5:
            position = rows.count()
        else:
            position = rows.aggregate(last=Max("position", default=-1))["last"] + 1
        client.dawdle()
        Place.objects.create(list=key, position=position, element=element)

    def read(self, key: int) -> list[Any]:
        if key % 2:
            return _in_order(Place.objects.filter(list=key))
        row = Numbers.objects.filter(pk=key).first()
        return [] if row is None else row.elements()

    def read_and_append(self, client: Client, key: int, element: int) -> list[Any]:
        found = self.read(key)
        client.dawdle()
        if key % 2:
            Place.objects.create(list=key, position=len(found), element=element)
        else:
            text = "".join(f" {value}" for value in [*found, element])
            Numbers(pk=key, text=text).save(force_insert=not found)
        return found

    def final(self) -> Any:
        keys = {*Numbers.objects.values_list("pk", flat=True)}
        keys |= {*Place.objects.values_list("list", flat=True)}
        return {key: self.read(key) for key in keys if 0 <= key - self.first_key < FAR}

    def judge(self, operations: Sequence[Operation], final: Any) -> Findings:
        history = [
            _transaction(f"T{number}", operation) for number, operation in enumerate(operations)
        ]
        lists = {int(key): tuple(elements) for key, elements in final.items()}
        several = any(o.ok and len(o.argument) > 1 for o in operations)
        return Findings(
            [str(anomaly) for anomaly in find_anomalies(history, lists)],
            [] if several else ["a block of several steps"],
        )


class DeferredAppends(Appends):
    name = "append-deferred"
    promise = "DEFERRED blocks, which read before they have the lock, are as strictly serializable"
    first_key = FAR

    def mode(self) -> AbstractContextManager[Any]:
        return transaction_mode("DEFERRED")


def _in_order(places: QuerySet[Place]) -> list[Any]:
    """Return the elements, replacing any misplaced element with a value that was never appended."""
    rows = sorted(places.values_list("position", "element"))
    return [
        element if position == place else f"{element} at {position}"
        for place, (position, element) in enumerate(rows)
    ]


def _transaction(name: str, operation: Operation) -> Transaction:
    results = operation.result if operation.ok else [None] * len(operation.argument)
    steps: list[Step] = []
    for (kind, key, *element), result in zip(operation.argument, results, strict=True):
        if kind != "append":
            steps.append(Read(key, None if result is None else tuple(result)))
        if element:
            steps.append(Append(key, element[0]))
    # The members form one session, so each of them must see what any of them has returned.
    session = operation.node if operation.action.endswith(MAY_LAG) else "the members"
    return Transaction(
        f"{name} of {operation.process}",
        tuple(steps),
        operation.outcome,
        session,
        operation.called,
        operation.returned,
    )
