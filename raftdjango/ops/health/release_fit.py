"""Find out whether the deployed release fits the databases, and what to deploy if it does not."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.node_client import kept_connections
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.backends.node_client.retirement import installed_release, skipped_id
from raftdjango.conf import backed_up_aliases, get_settings
from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.site_tables import CUTOVER_TABLE, RETIRED_TABLE
from raftdjango.integration.migration_analysis.databases import migrated_aliases
from raftdjango.integration.migration_analysis.history import MigrationHistory, load_files
from raftdjango.integration.migration_analysis.reports import format_keys
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import CONTAINER, SERVER, Reader, reader

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from raftdjango.integration.migration_analysis.reports import Key


class DeployRecords(NamedTuple):
    """What migrations and cutovers have recorded in one database."""

    migrations: set[Key]
    retired: dict[str, str]
    """The id of the cutover that retired each release."""
    results: dict[str, str]
    """The result of each cutover, and of each restore that has retired a release, as JSON."""


class Differences(NamedTuple):
    """How the applied migrations differ from the migrations of the code."""

    missing: set[Key]
    unknown: set[Key]


def read_records(path: Path) -> DeployRecords:
    """Read the records of a database, which need not exist."""
    if not path.exists():
        return DeployRecords(set(), {}, {})
    with closing(connect_read_only(path)) as database:
        database.execute("BEGIN")
        return _select_records(database)


def read_site_records() -> dict[str, DeployRecords]:
    """Read the records of this machine's databases, by alias."""
    records = {}
    for alias in backed_up_aliases():
        with kept_connections.reading(alias) as database:
            records[alias] = _select_records(database)
    return records


def _select_records(database: sqlite3.Connection) -> DeployRecords:
    def select(columns: str, table: str) -> list[tuple[str, str]]:
        sql = f"SELECT {columns} FROM {table}"
        return database.execute(sql).fetchall() if has_table(database, table) else []

    return DeployRecords(
        migrations=set(select("app, name", "django_migrations")),
        retired=dict(select("id, cutover", RETIRED_TABLE)),
        results=dict(select("id, result", CUTOVER_TABLE)),
    )


@cache
def code_migrations() -> dict[Key, set[Key]] | None:
    """Map each migration to the rows that mark it as applied. Return None if loading fails."""
    try:
        history = MigrationHistory(load_files(), [])
    except Exception:  # The status and a restore must work even if the project's code is broken.
        return None
    return {key: history.records(key) for key in history.disk_migrations}


def compare(
    records: Mapping[str, DeployRecords], working: Mapping[str, DeployRecords]
) -> Differences:
    """Compare the code with databases. Migrations in `working` never count as unknown."""
    found = Differences(set(), set())
    code = code_migrations() or {}
    known = set(code).union(*code.values())
    for alias in records.keys() & migrated_aliases(deploy_settings().migrate):
        applied = records[alias].migrations
        tolerated = working[alias].migrations if alias in working else set()
        found.missing.update(key for key in code if key not in applied and code[key] - applied)
        found.unknown.update(applied - known - tolerated)
    return found


def _operator() -> Reader:
    """Return the reader of advice about releases, which only servers and containers have."""
    return CONTAINER if reader() is CONTAINER else SERVER


def explain(differences: Differences) -> str:
    """Return sentences that name the differences and say what to deploy."""
    deploy = _operator().instruction("deploy")
    sentences = []
    if differences.missing:
        sentences.append(
            f"The data is missing these migrations: {format_keys(differences.missing)}. To apply "
            f"them, {deploy}. To return to a release without them instead, "
            f"{_operator().instruction('rollback')}."
        )
    if differences.unknown:
        sentences.append(
            "The data has migrations that the release does not have: "
            f"{format_keys(differences.unknown)}. With code that has them, {deploy}. If you "
            "deploy code without them, the deploy tells you whether they must be reversed."
        )
    return " ".join(sentences) or f"To bring all machines up to date, {deploy}."


def find_release_problems() -> list[Problem]:
    """Return a problem if this machine's release is retired or outdated, or needs migrations."""
    release = installed_release()
    if release is None:
        return []
    try:
        records = read_site_records()
    except (sqlite3.Error, OSError, UnicodeDecodeError):
        return []  # The raftnode reports an unreadable database.
    # A database without any migrations may be waiting for a restore rather than for a deploy.
    migrated = {alias: item for alias, item in records.items() if item.migrations}
    is_retired = is_retired_in(records, release)
    # After a rollback, a release normally runs with migrations that it does not have.
    differences = compare(migrated, working={} if is_retired else migrated)
    node = get_settings().node_id
    if is_retired or differences.missing:
        return [Problem.create(ProblemKind.UNFIT_RELEASE, explain(differences), machine=node)]
    if is_retired_in(records, skipped_id(node, release)):
        advice = f"To update it, {_operator().instruction('deploy')}, and include this machine."
        return [Problem.create(ProblemKind.OUTDATED_RELEASE, advice, machine=node)]
    return []


def is_retired_in(records: Mapping[str, DeployRecords], release: str) -> bool:
    """Return whether any of the databases has retired the release."""
    return any(release in item.retired for item in records.values())
