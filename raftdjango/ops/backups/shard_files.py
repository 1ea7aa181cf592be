"""Checks that a restore keeps each shard key mapped to the shard that stores the key's rows."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.backends.sqlite3.shard_limits import auto_increment_range
from raftdjango.conf import database_path
from raftdjango.formats.sql.schema import has_table
from raftdjango.node.applier import open_database
from raftdjango.ops.backups.comparison import table_changes
from raftdjango.ops.errors import OperationAborted
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE, all_shards
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from pathlib import Path


def check_source_shard(alias: str, new_path: Path) -> None:
    """Raise `OperationAborted` if the file belongs to a shard other than `alias`.

    Also raise the error if `alias` is a shard and the file is a backup of an unsharded database.
    """
    if not (shards := all_shards()):
        return
    with closing(open_database(new_path, for_applier=False)) as connection:
        if not has_table(connection, "sqlite_sequence"):
            return
        # Only Django inserts into `django_migrations`, so the table's AUTOINCREMENT counter is in
        # the primary key range of the shard that the file came from.
        ((counter,),) = connection.execute(
            "SELECT ifnull(max(CAST(seq AS INTEGER)), 0) FROM sqlite_sequence"
            " WHERE name = 'django_migrations'"
        ).fetchall()
    source_shard = next((shard for shard in shards if counter in auto_increment_range(shard)), None)
    if source_shard not in {None, alias}:
        raise OperationAborted(
            gettext(
                "Nothing was changed, because the file is a backup of the shard %(shard)s. Add "
                "--database %(shard)s to the command to restore that shard."
            )
            % {"shard": source_shard}
        )
    if source_shard is None and counter and alias in shards:
        raise OperationAborted(
            gettext(
                "Nothing was changed, because the file is not a backup of %(alias)s. To import "
                "rows from another database into a shard, use '%(command)s'."
            )
            % {"alias": alias, "command": command("manage", "loaddata", "FIXTURE")}
        )


def check_has_shards(new_path: Path) -> None:
    """Raise `OperationAborted` if the file assigns shard keys to a shard that is not configured.

    If that shard were added later, it would not contain the rows for those keys.
    """
    if missing_shards := sorted(
        {alias for _, alias in _read_keys(new_path)}.difference(all_shards())
    ):
        raise OperationAborted(
            gettext(
                "Nothing was changed, because the file assigns shard keys to shards that are not "
                "configured: %(shards)s. Increase the count in shard_databases(), restart the "
                "raftnodes, and run the command again."
            )
            % {"shards": ", ".join(missing_shards)}
        )


def check_shard_keys_preserved(new_path: Path) -> None:
    """Reject a backup of the shard keys if restoring it would remove or change an existing key."""
    check_has_shards(new_path)
    for change in table_changes(database_path(KEYS_ALIAS), new_path):
        preserves_all_keys = change.removed == change.changed == 0
        if change.name == KEYS_TABLE and change.before and not preserves_all_keys:
            raise OperationAborted(
                gettext(
                    "Nothing was changed, because this restore would remove or reassign shard "
                    "keys, so the cluster would be unable to find the rows for those keys. To "
                    "roll back shards, restore only the shards themselves; a shard key without "
                    "rows is harmless. To replace all shards with those of another cluster, first "
                    "stop the application processes and run: %(command)s"
                )
                % {"command": command("manage", "flush", "--database", "shard_keys")}
            )


def cluster_has_all_shard_keys(new_path: Path) -> bool:
    """Return whether each shard key in the file already maps to the same shard in the cluster.

    Return False if the cluster has no shard keys at all.
    """
    current_keys = _read_keys(database_path(KEYS_ALIAS))
    return bool(current_keys) and current_keys >= _read_keys(new_path)


def _read_keys(path: Path) -> set[tuple[str, str]]:
    with closing(open_database(path, for_applier=False)) as connection:
        if not has_table(connection, KEYS_TABLE):
            return set()
        return set(connection.execute(f'SELECT "key", "database" FROM {KEYS_TABLE}'))
