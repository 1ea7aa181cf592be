"""Clients write, compare-and-set and read single rows. The results must be linearizable."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext
from typing import Any

from django.db import transaction
from django.db.models import F

from raftdjango.consistency import linearizable
from tests.support.linearizability import history as linear
from tests.support.linearizability.checker import Undecided, find_counterexample
from tests.system.workloads.history import Operation
from tests.system.workloads.kinds.base import OVERTIME_S, Client, Findings, Workload
from tests.system.workloads.models import Register

WINDOW_S = 1.5
"""Clients move on to new rows, since each unknown outcome makes a row costlier to check."""
PER_WINDOW = 3


class Registers(Workload):
    name = "register"
    promise = (
        "single rows are linearizable: writes, validated blocks, default and linearizable reads"
    )

    def prepare(self, seconds: float) -> None:
        count = int((seconds + OVERTIME_S) / WINDOW_S) * PER_WINDOW
        Register.objects.bulk_create(Register(id=n) for n in range(count))

    def choose(self, client: Client) -> tuple[str, Any]:
        rng = client.rng
        key = client.window(WINDOW_S) * PER_WINDOW + rng.randrange(PER_WINDOW)
        kind = rng.choice(["write", "compare", "read", "read"])
        if kind == "write":
            return "write", [key, client.unique()]
        if kind == "compare":
            return "compare", [key, client.memory.get(f"seen {key}"), client.unique()]
        ways = ["linearizable", "linearizable block", "validated"]
        if not client.may_lag:
            ways += ["default", "default block"]
        return "read", [key, rng.choice(ways)]

    def perform(self, client: Client, action: str, argument: Any) -> Any:
        key, *rest = argument
        if action == "write":
            Register.objects.filter(pk=key).update(value=rest[0])
            return None
        if action == "compare":
            return self._compare(key, *rest)
        value = self._read(client, key, rest[0])
        client.memory[f"seen {key}"] = value
        return value

    def _compare(self, key: int, expected: int | None, value: int) -> bool:
        with transaction.atomic():
            row = Register.objects.select_for_update().get(pk=key)
            same = row.value == expected
            if same:
                row.value = value
            # Force a write. Otherwise the block proposes nothing, and a replica may be stale.
            row.touched += 1
            row.save()
        return same

    def _read(self, client: Client, key: int, how: str) -> int | None:
        if how in {"default", "default block"}:
            with transaction.atomic() if how == "default block" else nullcontext():
                return Register.objects.get(pk=key).value
        if how == "linearizable":
            with linearizable():
                return Register.objects.get(pk=key).value
        if how == "linearizable block":
            with linearizable(), transaction.atomic():
                client.dawdle()
                return Register.objects.get(pk=key).value
        with transaction.atomic():
            Register.objects.filter(pk=key).update(touched=F("touched") + 1)
            client.dawdle()
            return Register.objects.get(pk=key).value

    def judge(self, operations: Sequence[Operation], final: Any) -> Findings:
        candidates = [_linear(operation) for operation in operations if not operation.failed]
        try:
            found = find_counterexample(candidates)
        except Undecided as undecided:
            return Findings([], [f"a result: {undecided}"])
        actions = {operation.action for operation in operations if operation.ok}
        missing = [a for a in ("read", "write", "compare") if a not in actions]
        if not any(operation.ok and operation.result is True for operation in operations):
            missing.append("a comparison that held")
        return Findings([] if found is None else [str(found)], missing)


def _linear(operation: Operation) -> linear.Operation:
    key, *rest = operation.argument
    action: linear.Action
    if operation.action == "write":
        action = linear.Put(key, rest[0])
    elif operation.action == "compare":
        action = linear.Cas(key, rest[0], rest[1])
    else:
        action = linear.Get(key)
    returned = operation.returned if operation.ok else None
    return linear.Operation(operation.process, action, operation.called, returned, operation.result)
