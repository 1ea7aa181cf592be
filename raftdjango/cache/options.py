"""Validates the settings of a `ReplicatedCache`, for both the backend and the system checks."""

from __future__ import annotations

from typing import Any, NamedTuple

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import how_to_add_database, replicated_aliases

DEFAULT_MAX_BYTES = 64 * 1024 * 1024
MAX_BYTES_MIN = 64 * 1024
ENTRY_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of an entry in a cache of any size. A larger write would delay all other writers."""
ENTRIES_MIN = 8
"""Number of entries of the maximum size that must fit in the cache."""


class Options(NamedTuple):
    """The validated `OPTIONS` of a cache."""

    namespace: str
    max_bytes: int
    fill_only: bool = False
    """Whether callers use `add()` only to store values that they can compute again."""

    @property
    def entry_bytes_max(self) -> int:
        """The maximum size of a single entry."""
        return min(ENTRY_BYTES_MAX, self.max_bytes // ENTRIES_MIN)


def parse_location(location: object) -> str:
    """Return the database alias that `LOCATION` names, or raise `ImproperlyConfigured`."""
    alias = location or DEFAULT_DB_ALIAS
    if isinstance(alias, str) and alias in replicated_aliases():
        return alias
    if isinstance(alias, str) and alias.isidentifier():
        raise ImproperlyConfigured(
            f"The cache's database {alias!r} is missing or not replicated. "
            f"{how_to_add_database(alias)}"
        )
    # Omit the value from the message, because a leftover Redis URL may contain a password.
    raise ImproperlyConfigured(
        "LOCATION is not the alias of a replicated database. Set it to a key of DATABASES, or "
        "remove it to use the default database."
    )


def parse_options(options: Any) -> Options:
    """Return the validated `OPTIONS`, or raise `ImproperlyConfigured`."""
    if not isinstance(options, dict):
        raise ImproperlyConfigured("OPTIONS is not a dictionary. Correct or remove it.")
    if unknown := sorted(map(repr, options.keys() - {"FILL_ONLY", "MAX_BYTES", "NAMESPACE"})):
        raise ImproperlyConfigured(
            f"ReplicatedCache does not support these OPTIONS: {', '.join(unknown)}. Remove them. "
            "The supported options are 'FILL_ONLY', 'MAX_BYTES' and 'NAMESPACE'."
        )
    namespace = options.get("NAMESPACE", "")
    if not isinstance(namespace, str):
        raise ImproperlyConfigured(
            f"OPTIONS['NAMESPACE'] is {namespace!r}. Set it to a string, such as 'sessions'."
        )
    max_bytes = options.get("MAX_BYTES", DEFAULT_MAX_BYTES)
    if not isinstance(max_bytes, int) or max_bytes < MAX_BYTES_MIN:
        raise ImproperlyConfigured(
            f"OPTIONS['MAX_BYTES'] is {max_bytes!r}. Set it to an integer of at least "
            f"{MAX_BYTES_MIN}."
        )
    fill_only = options.get("FILL_ONLY", False)
    if not isinstance(fill_only, bool):
        raise ImproperlyConfigured(
            f"OPTIONS['FILL_ONLY'] is {fill_only!r}. Set it to True or False."
        )
    return Options(namespace, max_bytes, fill_only)
