"""Decides whether the deployed release may run on the restored data.

A backup lists the releases that were retired when it was made. That list can be wrong for today's
code, because the site may have been rolled back to one of those releases. So the release is
reinstated if the migrations of all restored databases match it. Otherwise, the backup's list stays
as it is.

A restore from the operator's computer also retires a release that does not fit. That keeps a
machine from writing if the command has skipped it, and it tells every other machine to stay in
maintenance. A restore that is typed on a node never does, because `restore` followed by `migrate`
must leave a working site, and only a deploy could reinstate the release.

The decision is written into the prepared files, so that it takes effect together with the restore.
"""

from __future__ import annotations

import json
import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import retirement
from raftdjango.conf import backed_up_aliases, database_path
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.site_tables import (
    CONTAINER_TABLE,
    CREATE_CONTAINER_TABLE,
    CUTOVER_TABLE,
    DROPS_REVOKED,
    RETIRED_TABLE,
)
from raftdjango.integration.migration_analysis.reports import format_keys, to_set
from raftdjango.node.applier import open_for_editing
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.health import release_fit
from raftdjango.ops.health.release_fit import DeployRecords, is_retired_in, read_records
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.settings.deploy import deploy_settings
from raftdjango.shards.databases import KEYS_ALIAS
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftdjango.ops.health.release_fit import Differences

    RecordsByAlias = Mapping[str, DeployRecords]


def prepare_for_release(
    files: Mapping[str, Path], *, is_new_cluster: bool = False, may_retire: bool = False
) -> str | None:
    """Correct the retired releases in the files, and return a warning if a deploy is needed."""
    _revoke_drops(files)
    release = retirement.installed_release()
    if release is None:
        return None
    live = {} if is_new_cluster else _read_live_records()
    restored = {alias: read_records(files[alias]) for alias in files.keys() & backed_up_aliases()}
    working = {} if is_retired_in(live, release) else live
    tolerated = _find_tolerated(release, live)
    differences = release_fit.compare(restored, tolerated)
    was_retired = is_retired_in(restored, release)
    if _migrations_match(differences) and _may_reinstate(release, restored, live):
        _reinstate(release, restored, working)
    is_retired = is_retired_in(live | restored, release)
    warning = _describe(release, differences, was_retired=was_retired, is_retired=is_retired)
    if warning and may_retire:
        _retire(release, restored, tolerated)
        warning = escape_unprintable(
            f"Release {release} does not fit this data, so the site cannot resume with it. "
            f"{release_fit.explain(differences)}"
        )
    for alias, records in restored.items():
        _replace_skipped(records, live.get(alias))
        _write_records(files[alias], records)
    return warning


def _revoke_drops(files: Mapping[str, Path]) -> None:
    """Keep a container's leftover `RAFTDJANGO_ALLOW_DROP` from dropping the restored data again."""
    if not deploy_settings().container:
        return
    sql = f"INSERT OR REPLACE INTO {CONTAINER_TABLE} (name, value) VALUES (?, ?)"
    for alias in files.keys() & backed_up_aliases():
        with reporting_full_disk(files[alias].parent), open_for_editing(files[alias]) as database:
            database.execute(CREATE_CONTAINER_TABLE)
            database.execute(sql, [DROPS_REVOKED, json.dumps(int(wall_time()))])


def _retire(release: str, restored: RecordsByAlias, tolerated: RecordsByAlias) -> None:
    """Retire the release as a cutover would, and record the migrations with which it has run.

    Those may include migrations that the code does not have. Without the record, the undo of this
    restore could not tell that they are harmless.
    """
    # The shard keys have no undo point, so the release would stay retired there.
    for alias in restored.keys() - {KEYS_ALIAS}:
        restored[alias].retired.setdefault(release, _restore_id(release))
        migrations = tolerated[alias].migrations if alias in tolerated else ()
        restored[alias].results[_restore_id(release)] = json.dumps({"applied": sorted(migrations)})


def _find_tolerated(release: str, live: RecordsByAlias) -> RecordsByAlias:
    """Return the migrations with which the release is running, or ran before `_retire()`."""
    if not is_retired_in(live, release):
        return live
    return {
        alias: DeployRecords(to_set(json.loads(result)["applied"]), {}, {})
        for alias, records in live.items()
        if (result := records.results.get(_restore_id(release)))
    }


def _restore_id(release: str) -> str:
    return f"restore-{release}"


def _read_live_records() -> dict[str, DeployRecords]:
    records = {}
    for alias in backed_up_aliases():
        # An unreadable database must not prevent the restore of another database.
        with suppress(sqlite3.Error, OSError, UnicodeDecodeError):
            records[alias] = read_records(database_path(alias))
    return records


def _may_reinstate(release: str, restored: RecordsByAlias, live: RecordsByAlias) -> bool:
    """Return whether matching migrations prove that the release fits the whole site."""
    untouched = {alias: live[alias] for alias in live.keys() - restored.keys()}
    if release_fit.code_migrations() is None or is_retired_in(untouched, release):
        return False
    # An interrupted non-atomic migration has changed the data, although it is not recorded.
    cutovers = {records.retired.get(release) for records in restored.values()}
    return not any(
        cutover in cutovers and json.loads(result).get("partial_step")
        for records in [*restored.values(), *live.values()]
        for cutover, result in records.results.items()
    )


def _reinstate(release: str, restored: RecordsByAlias, working: RecordsByAlias) -> None:
    for alias, records in restored.items():
        records.retired.pop(release, None)
        if alias in working:
            # Today's records keep the obsolete code of a skipped machine out of service.
            records.retired.clear()
            records.retired.update(working[alias].retired)
            records.results.update(working[alias].results)


def _replace_skipped(restored: DeployRecords, live: DeployRecords | None) -> None:
    """Keep today's records of skipped machines, because a restore changes no machine's code."""
    for key in list(restored.retired):
        if key.startswith(retirement.SKIPPED_PREFIX):
            del restored.retired[key]
    for key, release in live.retired.items() if live else ():
        if key.startswith(retirement.SKIPPED_PREFIX):
            restored.retired[key] = release


def _write_records(path: Path, records: DeployRecords) -> None:
    with reporting_full_disk(path.parent), open_for_editing(path) as database:
        for table, create, rows in [
            (RETIRED_TABLE, retirement.CREATE_RETIRED_TABLE, records.retired),
            (CUTOVER_TABLE, retirement.CREATE_CUTOVER_TABLE, records.results),
        ]:
            if rows or has_table(database, table):
                database.execute("BEGIN")
                database.execute(create)
                database.execute(f"DELETE FROM {table}")
                database.executemany(f"INSERT INTO {table} VALUES (?, ?)", rows.items())
                database.execute("COMMIT")


def _describe(
    release: str, differences: Differences, *, was_retired: bool, is_retired: bool
) -> str | None:
    if is_retired:
        effect = (
            f"Release {release} does not fit this data, so requests will fail until you deploy."
        )
    elif differences.missing:
        effect = (
            f"Release {release} needs migrations that this data does not have. Until they are "
            "applied, requests may fail, and rows that the site writes may later be migrated "
            "incorrectly. Apply the migrations immediately after the restore."
        )
    elif not _migrations_match(differences):
        effect = f"Release {release} may not fit this data, so requests may fail until you deploy."
    elif was_retired and differences.unknown:
        return escape_unprintable(
            f"The data has migrations of apps that release {release} does not have: "
            f"{format_keys(differences.unknown)}. That is harmless if you have removed those apps. "
            "If a later release added them, some requests may fail until you deploy."
        )
    else:
        return None
    return escape_unprintable(f"{effect} {release_fit.explain(differences)}")


def _migrations_match(differences: Differences) -> bool:
    # The tables of an app that was removed, or is installed only in development, do no harm.
    apps = {app for app, _ in release_fit.code_migrations() or ()}
    return not differences.missing and not any(app in apps for app, _ in differences.unknown)
