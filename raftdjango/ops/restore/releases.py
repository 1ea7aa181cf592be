"""Decides whether the deployed release may run on the restored data.

A backup lists the releases that were retired when it was made. That list can be wrong for today's
code: the site may have been rolled back to one of those releases, or may run a newer release that
the list does not know. So the migrations decide, for all restored databases together:

* If they match the release, it keeps running.
* If they differ, and there has been a cutover since the backup, the release is retired. Otherwise,
  it could write rows in the wrong form, which the next deploy would then migrate.
* In any other case, the backup's list stays as it is.

The decision is written into the prepared files, so that it takes effect together with the restore.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from raftdjango.applier import open_for_editing
from raftdjango.client import retirement
from raftdjango.conf import backed_up_aliases, database_path
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.health import release_fit
from raftdjango.ops.health.release_fit import is_retired_in, read_records
from raftdjango.ops.restore.preview import translate_read_errors
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.sql.schema import has_table

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftdjango.ops.health.release_fit import DeployRecords, Differences

    RecordsByAlias = Mapping[str, DeployRecords]


def prepare_for_release(files: Mapping[str, Path], *, is_new_cluster: bool = False) -> str | None:
    """Correct the retired releases in the files, and return a warning if a deploy is needed."""
    release = retirement.installed_release()
    if release is None:
        return None
    live = {} if is_new_cluster else _read_live_records()
    restored = {alias: read_records(files[alias]) for alias in files.keys() & backed_up_aliases()}
    working = {} if is_retired_in(live, release) else live
    differences = release_fit.compare(restored, working)
    if differences.missing or differences.unknown:
        _retire_after_later_cutover(release, restored, live)
    elif _may_reinstate(release, restored, live):
        _reinstate(release, restored, working)
    for alias, records in restored.items():
        _write_records(files[alias], records)
    return _describe(release, differences, is_retired=is_retired_in(live | restored, release))


def _read_live_records() -> dict[str, DeployRecords]:
    records = {}
    for alias in backed_up_aliases():
        with translate_read_errors(database_path(alias)):
            records[alias] = read_records(database_path(alias))
    return records


def _retire_after_later_cutover(
    release: str, restored: RecordsByAlias, live: RecordsByAlias
) -> None:
    for alias in restored.keys() & live.keys():
        records = restored[alias]
        if records.cutovers < live[alias].cutovers:
            records.retired.setdefault(release, min(live[alias].cutovers - records.cutovers))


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


def _write_records(path: Path, records: DeployRecords) -> None:
    with reporting_full_disk(path.parent), open_for_editing(path) as database:
        for table, create, rows in [
            (retirement.RETIRED_TABLE, retirement.CREATE_RETIRED_TABLE, records.retired),
            (retirement.CUTOVER_TABLE, retirement.CREATE_CUTOVER_TABLE, records.results),
        ]:
            if rows or has_table(database, table):
                database.execute("BEGIN")
                database.execute(create)
                database.execute(f"DELETE FROM {table}")
                database.executemany(f"INSERT INTO {table} VALUES (?, ?)", rows.items())
                database.execute("COMMIT")


def _describe(release: str, differences: Differences, *, is_retired: bool) -> str | None:
    if is_retired:
        effect = (
            f"Release {release} does not fit this data, so requests will fail until you deploy."
        )
    elif differences.missing or _has_unknown_migration_of_installed_app(differences):
        effect = f"Release {release} may not fit this data, so requests may fail until you deploy."
    else:
        return None
    return escape_unprintable(f"{effect} {release_fit.explain(differences)}")


def _has_unknown_migration_of_installed_app(differences: Differences) -> bool:
    # The tables of an app that was removed, or is installed only in development, do no harm.
    apps = {app for app, _ in release_fit.code_migrations() or ()}
    return any(app in apps for app, _ in differences.unknown)
