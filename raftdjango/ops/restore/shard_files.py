"""Checks that after a restore each shard key still maps to the shard that has its rows."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.applier import open_database
from raftdjango.backends.sqlite3.shard_limits import auto_increment_range
from raftdjango.conf import database_path
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.preview import table_changes
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE, all_shards
from raftdjango.sql.schema import has_table

if TYPE_CHECKING:
    from pathlib import Path


def check_is_of_shard(alias: str, new: Path) -> None:
    """Reject a shard's backup for any other database, and any other file for a shard."""
    if not (shards := all_shards()):
        return
    with closing(open_database(new, for_applier=False)) as connection:
        if not has_table(connection, "sqlite_sequence"):
            return
        # Only Django writes this table, so its counter is in the range of the shard that made it.
        ((counter,),) = connection.execute(
            "SELECT ifnull(max(CAST(seq AS INTEGER)), 0) FROM sqlite_sequence"
            " WHERE name = 'django_migrations'"
        ).fetchall()
    home = next((shard for shard in shards if counter in auto_increment_range(shard)), None)
    if home not in {None, alias}:
        raise OperationAborted(
            gettext("Nothing was changed, since the file is of %(home)s. Add: --database %(home)s")
            % {"home": home}
        )
    if home is None and counter and alias in shards:
        raise OperationAborted(
            gettext(
                "Nothing was changed, since the file is no backup of %(alias)s. To bring other "
                "rows into a shard, use manage.py loaddata."
            )
            % {"alias": alias}
        )


def check_has_shards(new: Path) -> None:
    """Reject keys that map to a shard that is not configured. Added later, it would be empty."""
    if missing := sorted({alias for _, alias in _keys(new)}.difference(all_shards())):
        raise OperationAborted(
            gettext(
                "Nothing was changed, since the file has keys in %(lacking)s. Raise the count in "
                "shard_databases(), and restart the raftnodes first."
            )
            % {"lacking": ", ".join(missing)}
        )


def check_keys(new: Path) -> None:
    """Reject a backup of the shard keys that would remove or change any current key."""
    check_has_shards(new)
    for change in table_changes(database_path(KEYS_ALIAS), new):
        keeps_all = change.removed == change.changed == 0
        if change.name == KEYS_TABLE and change.before and not keeps_all:
            raise OperationAborted(
                gettext(
                    "Nothing was changed. This would make the cluster forget in which shards some "
                    "keys have their rows. To take shards back, restore only them: a key without "
                    "rows does no harm. To replace all shards by another cluster's, first stop "
                    "the workers and run: manage.py flush --database shard_keys"
                )
            )


def has_all_keys_of(new: Path) -> bool:
    """Return whether the cluster has keys, including all of the file's keys in the same shards."""
    present = _keys(database_path(KEYS_ALIAS))
    return bool(present) and present >= _keys(new)


def _keys(path: Path) -> set[tuple[str, str]]:
    with closing(open_database(path, for_applier=False)) as connection:
        if not has_table(connection, KEYS_TABLE):
            return set()
        return set(connection.execute(f'SELECT "key", "database" FROM {KEYS_TABLE}'))
