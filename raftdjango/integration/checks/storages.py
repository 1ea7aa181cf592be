"""System check for the databases that `ReplicatedStorage` uses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import Tags, register

from raftdjango.conf import (
    RESERVED_FOR,
    SERVER_CHECKS,
    STORAGE_BACKEND,
    describe_cache_only,
    how_to_add_database,
    replicated_aliases,
    storage_databases,
)
from raftdjango.integration.checks.messages import error

if TYPE_CHECKING:
    from django.core.checks import CheckMessage

__all__ = ["BACKEND", "check_storages", "storage_databases"]

BACKEND = STORAGE_BACKEND


@register(Tags.compatibility, SERVER_CHECKS)
def check_storages(**kwargs: Any) -> list[CheckMessage]:
    """Report storages whose database is missing, not replicated (E031) or not backed up (E032)."""
    messages = []
    for alias, database in storage_databases().items():
        if database not in replicated_aliases():
            problem = (
                f"STORAGES[{alias!r}] stores its files in database {database!r}, which is missing "
                "or not replicated."
            )
            messages.append(error("E031", problem, how_to_add_database(database)))
        elif settings.DATABASES[database].get(RESERVED_FOR) == "cache":
            messages.append(error("E032", *describe_cache_only(f"STORAGES[{alias!r}]", database)))
    return messages
