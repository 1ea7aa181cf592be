"""Transactions insert into two tables and yield the write lock. No key is given out twice."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from django.db import transaction

from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from tests.system.oracle.yields import yield_and_pause
from tests.system.workloads.history import Operation
from tests.system.workloads.kinds.base import Client, Findings, Workload
from tests.system.workloads.models import Invoice, Ticket

MODELS = {"invoice": Invoice, "ticket": Ticket}


class Keys(Workload):
    """Each row is recorded as [table, key, owner], where the owner identifies the operation.

    An operation's result lists the rows whose keys a yield has `reserved`, and the rows that were
    `committed`. A reserved key must never be assigned again, even if its transaction rolls back.
    """

    name = "keys"
    promise = "a transaction keeps its auto-increment keys across yield_lock(), and shares none"

    def choose(self, client: Client) -> tuple[str, Any]:
        (action,) = client.rng.choices(["commit", "roll back", "statement"], [5, 2, 2])
        return action, client.unique()

    def perform(self, client: Client, action: str, argument: Any) -> Any:
        if action == "statement":
            return {"reserved": [], "committed": [_insert("ticket", argument)]}
        rows: list[Any] = []
        reserved: list[Any] = []
        try:
            with transaction.atomic():
                for _ in range(client.rng.randint(1, 2)):
                    with transaction.atomic(savepoint=client.rng.random() < 0.5):
                        rows += [_insert(table, argument) for table in MODELS]
                        if yield_and_pause(client.rng):
                            reserved = list(rows)
                if action == "roll back":
                    transaction.set_rollback(True)
                    rows = []
        except (TransactionConflict, ClusterUnavailable):
            if not reserved:
                raise
            rows = []
        return {"reserved": reserved, "committed": rows}

    def final(self) -> Any:
        return [
            [table, *row]
            for table, model in MODELS.items()
            for row in model.objects.values_list("pk", "owner")
        ]

    def judge(self, operations: Sequence[Operation], final: Any) -> Findings:
        results = [operation.result for operation in operations if operation.ok]
        has_replayed = any(result["reserved"] and result["committed"] for result in results)
        return Findings(
            [*_shared_keys(operations, final), *_wrong_rows(operations, final)],
            [] if has_replayed else ["a commit after yield_lock()"],
        )


def _insert(table: str, owner: int) -> list[Any]:
    return [table, MODELS[table].objects.create(owner=owner).pk, owner]


def _shared_keys(operations: Sequence[Operation], final: Any) -> Iterator[str]:
    """Report keys that were reserved twice, or that a later operation has stored.

    An overlapping operation may have received the key before the reservation, lost its lock, and
    still committed. `_wrong_rows` then checks that the operation with the reservation has failed.
    """
    reservers: dict[tuple[str, int], Operation] = {}
    for operation in operations:
        for table, key, _ in operation.result["reserved"] if operation.ok else ():
            if reservers.setdefault((table, key), operation) is not operation:
                yield f"{table} {key} was given to both {reservers[table, key]} and {operation}"
    operation_by_owner = {operation.argument: operation for operation in operations}
    for table, key, owner in final:
        reserver = reservers.get((table, key))
        if reserver and reserver.returned < operation_by_owner[owner].called:
            yield f"{table} {key} was given to both {reserver} and {operation_by_owner[owner]}"


def _wrong_rows(operations: Sequence[Operation], final: Any) -> Iterator[str]:
    rows_by_owner: dict[int, list[Any]] = {}
    for table, key, owner in sorted(final):
        rows_by_owner.setdefault(owner, []).append([table, key, owner])
    for operation in operations:
        expected = sorted(operation.result["committed"]) if operation.ok else []
        stored = rows_by_owner.get(operation.argument, [])
        if (operation.ok or operation.failed) and stored != expected:
            yield f"{operation}, but the stored rows are {stored}"
