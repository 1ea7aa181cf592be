"""Checks that each `ReplicatedStorage` in `STORAGES` has its database."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import Tags, register

from raftdjango.checks.messages import error
from raftdjango.conf import how_to_add_database, replicated_aliases

if TYPE_CHECKING:
    from django.core.checks import CheckMessage

BACKEND = "raftdjango.storage.ReplicatedStorage"


def databases_of_storages() -> dict[str, str]:
    """Return the database of each `ReplicatedStorage`, by its alias in `STORAGES`."""
    storages: dict[str, Any] = settings.STORAGES
    return {
        alias: (config.get("OPTIONS") or {}).get("database", "files")
        for alias, config in storages.items()
        if config.get("BACKEND") == BACKEND
    }


@register(Tags.compatibility)
def check_storages(**kwargs: Any) -> list[CheckMessage]:
    """Report the storages whose database is missing or not replicated."""
    return [
        error(
            "E031",
            f"STORAGES[{alias!r}] keeps its files in the database {database!r}, which is missing "
            "or not replicated.",
            how_to_add_database(database),
        )
        for alias, database in databases_of_storages().items()
        if database not in replicated_aliases()
    ]
