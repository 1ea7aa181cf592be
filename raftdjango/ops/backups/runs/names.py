"""The names of runs, which have the form `TIME-WRITER-ID`.

`WRITER-ID` is the run's *series*, and `ID` identifies the cluster. Daily backups have the run's
name in their file names. Up to release 0.5, the Celery task wrote names without a series.
"""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime, tzinfo
from typing import Literal

from django.conf import settings

from raftdjango.archive.reader import main_group
from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path, group_of, replicated_aliases

TIME_FORMAT = "%Y%m%dT%H%M%S%f"
CLUSTER_ID_DIGITS = 8
UNKNOWN_CLUSTER = bytes(CLUSTER_ID_DIGITS)
Writer = Literal["cluster", "task", "manual", "single"]
"""`autobackup`, the former Celery task, `backup --all`, or a backup of one database."""
_RUN_NAME = re.compile(
    rf"[0-9]{{8}}T[0-9]{{12}}(?:-((?:cluster|task|manual|single)-[0-9a-f]{{{CLUSTER_ID_DIGITS}}}))?"
)
_TIME = re.compile(r"([0-9]{8})T([0-9]{1,2}(?:[:._-]?[0-9]{2}){0,2}[0-9]{0,6})")


def now_ms() -> int:
    """Return the current Unix time in milliseconds."""
    return time.time_ns() // 1_000_000


def local_cluster_id() -> bytes | None:
    """Return the cluster id of this machine's main database, or None if it cannot be read."""
    aliases = {group_of(alias): alias for alias in replicated_aliases()}
    state = local_state(database_path(aliases[main_group(aliases)]))
    return state.cluster_id if state and state.cluster_id else None


def format_series(writer: Writer, cluster_id: bytes) -> str:
    """Return the name of the series of backups that a cluster's command or task writes."""
    return f"{writer}-{cluster_id.hex()[:CLUSTER_ID_DIGITS]}"


def zone_in_directories() -> tzinfo | None:
    """Return the time zone of the daily backups' names in a directory. None means local time."""
    return UTC if settings.USE_TZ else None


def format_run_name(time_ms: int, series: str, zone: tzinfo | None = UTC) -> str:
    """Return the name of a run, which says when and by whom it was made."""
    return f"{datetime.fromtimestamp(time_ms / 1000, zone):{TIME_FORMAT}}-{series}"


def series_of_run(run_name: str) -> str | None:
    """Return the series in a name that `format_run_name()` has returned.

    Return "" if the name is only a time. Return None for any other name, such as
    `TIME-before-upgrade`, which an operator has chosen.
    """
    match = _RUN_NAME.fullmatch(run_name)
    return None if match is None else match[1] or ""


def writer_of_run(run_name: str) -> str:
    """Return the `Writer` in a run's name, or "" if the name has none."""
    return (series_of_run(run_name) or "").partition("-")[0]


def cluster_of_run(run_name: str) -> str:
    """Return the digits of the cluster id in a run's name, or "" if the name has none."""
    return (series_of_run(run_name) or "").partition("-")[2]


def time_of_run(run_name: str, zone: tzinfo | None = UTC) -> int:
    """Return the time at the start of a name, in milliseconds. Raise `ValueError` if it has none.

    An operator's script may have written the time of day with separators or with fewer digits.
    """
    match = _TIME.match(run_name)
    if match is None:
        raise ValueError(run_name)
    digits = "".join(filter(str.isdigit, match[2])).ljust(12, "0")
    parsed = datetime.strptime(f"{match[1]}T{digits}", TIME_FORMAT).replace(tzinfo=zone)
    return round(parsed.timestamp() * 1000)
