"""The kinds of heavy work. Each is named after its function in `scripts.py`."""

from __future__ import annotations

from typing import NamedTuple

from raftdjango.node.applier.conflicts import ONE_BY_ONE
from tests.system.power_cuts.heavy.spills import MIGRATE, Spill

CHECK_FAILED = "CHECK constraint failed"
FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"


class Kind(NamedTuple):
    """What must happen when a kind of work runs without interruption."""

    name: str
    spill: Spill
    """The record that every machine must add, or only one machine if `migrate` spills."""
    error: str = ""
    """The beginning of the `IntegrityError` that the application must get."""
    adds_products: bool = False
    raises_prices: bool = False
    migrates: bool = False


KINDS = (
    # Entries that outgrow the page cache
    Kind("large_import", Spill("InsertStaged"), adds_products=True),
    Kind("large_update", Spill("ChangeWhere"), raises_prices=True),
    Kind("large_migration", Spill("Insert Statement"), raises_prices=True, migrates=True),
    # Entries that are rejected late
    Kind("rejected_import", Spill("Insert", FOREIGN_KEY_FAILED), FOREIGN_KEY_FAILED),
    Kind(
        "rejected_staged_import",
        Spill("Insert InsertStaged", FOREIGN_KEY_FAILED),
        FOREIGN_KEY_FAILED,
    ),
    Kind("rejected_update", Spill("Insert Update", FOREIGN_KEY_FAILED), FOREIGN_KEY_FAILED),
    # Single statements that fail late
    Kind("failing_update", Spill("ChangeWhere", ONE_BY_ONE), CHECK_FAILED),
    Kind("failing_delete", Spill("ChangeWhere", FOREIGN_KEY_FAILED), FOREIGN_KEY_FAILED),
    # Failing migrations
    Kind("failing_rebuild", Spill(MIGRATE, CHECK_FAILED), CHECK_FAILED, migrates=True),
    Kind(
        "failing_data_step",
        Spill("Insert Statement", FOREIGN_KEY_FAILED),
        FOREIGN_KEY_FAILED,
        migrates=True,
    ),
    Kind("failing_drop", Spill("Statement"), FOREIGN_KEY_FAILED, migrates=True),
)
