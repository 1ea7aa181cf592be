"""A test for write skew: each of two doctors goes off call if the other is still on call.

At least one doctor must remain on call.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from django.db import transaction
from django.db.models import Max, QuerySet

from raftdjango.transaction import transaction_mode
from tests.system.workloads.history import Operation
from tests.system.workloads.kinds.base import OVERTIME_S, Client, Declined, Findings, Workload
from tests.system.workloads.models import Doctor

SHIFT_S = 0.2
FAR = 1_000_000


class Skew(Workload):
    name = "skew"
    promise = "write skew is not possible with atomic()"
    first_shift = 0

    def rows(self) -> QuerySet[Doctor]:
        return Doctor.objects.all()

    def mode(self) -> AbstractContextManager[Any]:
        return nullcontext()

    def prepare(self, seconds: float) -> None:
        shifts = range(self.first_shift, self.first_shift + int((seconds + OVERTIME_S) / SHIFT_S))
        Doctor.objects.bulk_create(
            Doctor(id=2 * shift + place, shift=shift) for shift in shifts for place in (0, 1)
        )

    def choose(self, client: Client) -> tuple[str, Any]:
        """Wait for the next time window, and choose the first shift that no doctor has left."""
        window = client.window(SHIFT_S) + 1
        time.sleep(max(client.started + window * SHIFT_S - time.monotonic(), 0))
        last = self._left().aggregate(last=Max("shift", default=self.first_shift))["last"]
        return "leave", [last + 1, client.number % 2]

    def _left(self) -> QuerySet[Doctor]:
        shifts = (self.first_shift, self.first_shift + FAR - 1)
        return Doctor.objects.filter(on_call=False, shift__range=shifts)

    def perform(self, client: Client, action: str, argument: Any) -> Any:
        shift, place = argument
        with self.mode(), transaction.atomic():
            staying = self._staying(client, shift)
            if len(staying) < 2:
                raise Declined("the other has left")
            time.sleep(client.rng.random() * 0.01)
            Doctor.objects.filter(pk=2 * shift + place).update(on_call=False)
        return staying

    def _staying(self, client: Client, shift: int) -> list[int]:
        """Return the doctors on call, using either a range query or a query per row."""
        if client.rng.random() < 0.5:
            return list(self.rows().filter(shift=shift, on_call=True).values_list("pk", flat=True))
        keys = [2 * shift, 2 * shift + 1]
        return [key for key in keys if self.rows().get(pk=key).on_call]

    def final(self) -> Any:
        return list(self._left().values_list("shift", "pk"))

    def judge(self, operations: Sequence[Operation], final: Any) -> Findings:
        left: dict[int, list[int]] = defaultdict(list)
        for shift, doctor in final:
            left[shift].append(doctor)
        empty = [shift for shift, doctors in left.items() if len(doctors) == 2]
        asked = {tuple(o.argument) for o in operations if not o.failed}
        violations = [
            f"doctor {doctor} has left shift {shift}, but no client was told so"
            for shift, doctors in left.items()
            for doctor in doctors
            if (shift, doctor % 2) not in asked
        ]
        violations += [
            f"lost: {operation}"
            for operation in operations
            if operation.ok
            and 2 * operation.argument[0] + operation.argument[1] not in left[operation.argument[0]]
        ]
        for shift in empty:
            who = [o for o in operations if o.argument[0] == shift and not o.failed]
            violations.append("\n".join([f"no doctor is left on shift {shift}:", *map(str, who)]))
        stayed = any(o.error.startswith(("Declined", "TransactionConflict")) for o in operations)
        return Findings(violations, [] if left and stayed else ["one who left, and one who stayed"])


class LockedSkew(Skew):
    name = "skew-locked"
    promise = "write skew is not possible where both rows are read with select_for_update()"
    first_shift = 2 * FAR

    def rows(self) -> QuerySet[Doctor]:
        return Doctor.objects.select_for_update()


class DeferredSkew(Skew):
    name = "skew-deferred"
    promise = "write skew is not possible in DEFERRED blocks, which read before they have the lock"
    first_shift = FAR

    def mode(self) -> AbstractContextManager[Any]:
        return transaction_mode("DEFERRED")
