"""Find out whether this process runs a release that no longer fits the database.

Before a cutover migrates, it records all other releases as retired (see `hosting/cutover/`). A
machine that missed the cutover applies that record before the migration, and its old code then
neither writes nor serves pages. Only a deploy and `raftdjango run` give a process a release.

A deploy can also record that a node is *outdated*, because the deploy skipped that node. Its code
still fits the database and may write, but it leaves visitors and tasks to the other machines. Such
a record names both the node and a release, so it ends as soon as the node runs the new release.
"""

from __future__ import annotations

import os
import sqlite3
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import kept_connections
from raftdjango.conf import RELEASE_VARIABLE, get_settings, main_alias
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.system_tables.site_tables import CUTOVER_TABLE, RETIRED_TABLE

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    Query = Callable[[str, Sequence[str]], Sequence[object]]

SKIPPED_PREFIX = "skipped:"
CREATE_RETIRED_TABLE = (
    f"CREATE TABLE IF NOT EXISTS {RETIRED_TABLE} "
    "(id TEXT NOT NULL PRIMARY KEY, cutover TEXT NOT NULL)"
)
CREATE_CUTOVER_TABLE = (
    f"CREATE TABLE IF NOT EXISTS {CUTOVER_TABLE} "
    "(id TEXT NOT NULL PRIMARY KEY, result TEXT NOT NULL)"
)

_exempt_release: str | None = None


def current_release() -> str | None:
    """Return the id of the release that this process runs, if a deploy has installed it."""
    return os.environ.get(RELEASE_VARIABLE) or None


def exempt_this_process() -> None:
    """Let this process and its children write even if their release is retired."""
    global _exempt_release
    _exempt_release = os.environ.pop(RELEASE_VARIABLE, None) or None


def installed_release() -> str | None:
    """Return the id of this process's release, even if the process is exempt from retirement."""
    return current_release() or _exempt_release


def check_can_write(release: str, query: Query) -> None:
    """Raise `ClusterUnavailable` if the database that `query` reads has retired the release."""
    if _is_listed(release, query):
        raise ClusterUnavailable(
            f"Nothing was written, because this process runs release {release}, which does not fit "
            "the database's migrations any more. Deploy again, and include this machine."
        )


def is_retired(release: str) -> bool:
    """Return whether the main database has retired the release. If it is unreadable, it has not."""
    try:
        with kept_connections.reading(main_alias()) as connection:
            return _is_listed(release, lambda *query: connection.execute(*query).fetchall())
    except (sqlite3.Error, OSError):
        return False


def skipped_id(node: str, release: str) -> str:
    """Return the id in `RETIRED_TABLE` that makes a release outdated on one node."""
    return f"{SKIPPED_PREFIX}{node}:{release}"


def is_outdated(release: str) -> bool:
    """Return whether a deploy has replaced the release, but has skipped this machine."""
    return is_retired(skipped_id(get_settings().node_id, release))


def is_replaced(release: str) -> bool:
    """Return whether the release is either outdated on this machine or retired."""
    return is_outdated(release) or is_retired(release)


def _is_listed(release: str, query: Query) -> bool:
    try:
        return bool(query(f"SELECT 1 FROM main.{RETIRED_TABLE} WHERE id = ?", [release]))  # noqa: S608
    except sqlite3.OperationalError as error:
        if not str(error).startswith("no such table"):
            raise
        return False
