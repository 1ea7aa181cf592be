"""Clients lock two databases in either order, and increment a tally in each.

Clients share rows only in the default database, and write to a row as soon as they have locked it.
This avoids the deadlocks that, according to the manual, last until a row lock expires.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from django.db import connections, transaction
from django.db.models import F, Sum

from raftdjango.consistency import linearizable
from tests.support.waiting import TIMEOUT_S
from tests.system.oracle.yields import yield_and_pause
from tests.system.workloads.history import Operation
from tests.system.workloads.kinds.base import Client, Findings, Workload
from tests.system.workloads.models import Tally

ALIASES = ["default", "other"]
SHARED_KEYS = range(1, 9)


class TwoDatabases(Workload):
    name = "two-databases"
    promise = "transactions that lock two databases in either order finish, and lose no increment"

    def prepare(self, seconds: float) -> None:
        with connections["other"].schema_editor() as editor:
            editor.create_model(Tally)
        Tally.objects.bulk_create(Tally(id=key) for key in SHARED_KEYS)

    def choose(self, client: Client) -> tuple[str, Any]:
        action = client.rng.choice(["autocommit", "atomic", "row lock"])
        count = 1 if action == "autocommit" else client.rng.choice([1, 2, 2])
        return action, client.rng.sample(ALIASES, count)

    def perform(self, client: Client, action: str, argument: Any) -> None:
        with ExitStack() as blocks:
            for alias in argument:
                if action != "autocommit":
                    blocks.enter_context(transaction.atomic(alias))
                self._increment(client, action, alias)
                client.dawdle()
            if client.rng.random() < 0.2:
                yield_and_pause(client.rng)

    def _increment(self, client: Client, action: str, alias: str) -> None:
        shared = Tally.objects.filter(pk=client.rng.choice(SHARED_KEYS))
        if alias != "default":
            Tally.objects.using(alias).create(value=1)
        elif action == "row lock":
            shared.update(value=shared.select_for_update().get().value + 1)
        else:
            shared.update(value=F("value") + 1)

    def final(self) -> Any:
        with linearizable(timeout_s=TIMEOUT_S):
            return {
                alias: Tally.objects.using(alias).aggregate(total=Sum("value", default=0))["total"]
                for alias in ALIASES
            }

    def judge(self, operations: Sequence[Operation], final: Any) -> Findings:
        succeeded = [operation.argument for operation in operations if operation.ok]
        least = Counter(alias for aliases in succeeded for alias in aliases)
        most = Counter(alias for operation in operations for alias in _may_have_changed(operation))
        violations = [
            f"{alias} has {final[alias]} increments instead of {least[alias]} to {most[alias]}"
            for alias in ALIASES
            if not least[alias] <= final[alias] <= most[alias]
        ]
        has_both_orders = all(order in succeeded for order in (ALIASES, ALIASES[::-1]))
        return Findings(violations, [] if has_both_orders else ["a commit in each order"])


def _may_have_changed(operation: Operation) -> list[str]:
    """Return the databases that may have committed. An inner block commits before the outer."""
    return operation.argument[1:] if operation.failed else operation.argument
