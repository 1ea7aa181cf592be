"""Decides which databases must be backed up after which others.

A project saves an upload or a shard key before the row that refers to it. The backup of the uploads
or the keys therefore has everything that the rows need only if it is the later backup.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.conf import backed_up_aliases, group_of, is_shard, storage_databases
from raftdjango.formats.archive.reader import main_group
from raftdjango.shards.databases import KEYS_ALIAS

if TYPE_CHECKING:
    from collections.abc import Iterable


def in_backup_order(aliases: Iterable[str]) -> list[str]:
    """Sort the databases so that each follows its prerequisites."""
    return sorted(aliases, key=_rank)


def prerequisites(alias: str) -> list[str]:
    """Return the databases whose rows may refer to the uploads or the shard keys in `alias`."""
    if alias == KEYS_ALIAS:
        return list(filter(is_shard, backed_up_aliases()))
    if rank := _rank(alias):
        return [other for other in backed_up_aliases() if _rank(other) < rank]
    return []


def _rank(alias: str) -> int:
    if alias == KEYS_ALIAS:
        return 3
    if alias not in storage_databases().values():
        return 0
    # If the main database has uploads, its rows may still refer to those in another database.
    return 1 if group_of(alias) == main_group(map(group_of, backed_up_aliases())) else 2
