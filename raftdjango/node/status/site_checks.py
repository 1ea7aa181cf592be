"""Pass the results of the site's checks from each machine's alert service to all members.

The service writes its results to a file, and the raftnode includes that file in its member reports.
This needs neither the log nor a majority, and the results of a machine that is down or removed
disappear along with its reports. The raftnode runs no check itself, because it outlives releases
and so does not know the current settings. `ops/health/checks.py` lists the checks.
"""

from __future__ import annotations

import json
import time
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.utils.files import unsynced
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from pathlib import Path

    from raftdjango.formats.wire.status import CheckProblem, CheckRecord, Status

STALE_AFTER_S = 300
"""Results are discarded at this age. A slow mail server can hold up the service for minutes."""
STALE_RECORD = b'{"stale": true, "problems": []}'
PROBLEMS_PER_CHECK_MAX = 10
"""Limits the size of a member report, for example if a site has hundreds of queues."""


def write_record(group_dir: Path, problems_by_check: Mapping[str, list[Problem]]) -> None:
    """Replace this machine's results. Raise `OSError` if that fails."""
    problems = [
        {"check": check, **problem.to_health_json()}
        for check, found in problems_by_check.items()
        for problem in found[:PROBLEMS_PER_CHECK_MAX]
    ]
    record = {"stale": False, "problems": problems}
    unsynced.write(group_dir / layout.CHECKS, json.dumps(record).encode())


class RecordReader:
    """Reads this machine's results for its member reports."""

    def __init__(self, group_dir: Path) -> None:
        self._path = group_dir / layout.CHECKS
        self._started_at = time.monotonic()

    def read(self) -> bytes:
        """Return the encoded `CheckRecord`, or nothing if this machine runs no checks."""
        try:
            if abs(wall_time() - self._path.stat().st_mtime) < STALE_AFTER_S:
                return self._path.read_bytes()
        except OSError:
            return b""
        # After a reboot, the alert service needs time to start.
        return STALE_RECORD if time.monotonic() - self._started_at >= STALE_AFTER_S else b""


def parse_record(encoded: bytes) -> CheckRecord | None:
    """Decode a record. Return None if it is missing or corrupt, as after a power failure."""
    if not encoded:
        return None
    try:
        record: CheckRecord = json.loads(encoded)
        is_valid = isinstance(record["stale"], bool) and all(map(_is_valid, record["problems"]))
    except (ValueError, KeyError, TypeError):
        return None
    return record if is_valid else None


def _is_valid(data: CheckProblem) -> bool:
    texts = (data["check"], data["code"], data["text"], data["next_step"])
    return all(isinstance(text, str) for text in texts) and isinstance(data["member"], str | None)


def problems_in(record: CheckRecord) -> dict[str, list[Problem]]:
    """Return the problems that one machine has recorded, by `Check.key`."""
    found: dict[str, list[Problem]] = {}
    for data in record["problems"]:
        found.setdefault(data["check"], []).append(Problem.from_health_json(data))
    return found


def records_by_machine(statuses: Iterable[Status]) -> dict[str, CheckRecord]:
    """Return the record of each running member that has an alert service, sorted by name."""
    records: dict[str, CheckRecord] = {}
    for status in statuses:
        for machine, record in (status.get("checks") or {}).items():
            # A database that used to be the first in the settings still has an old record.
            if machine not in records or not record["stale"]:
                records[machine] = record
    return dict(sorted(records.items()))


def checked_machines(statuses: Iterable[Status]) -> set[str]:
    """Return the machines whose results are current."""
    return {name for name, record in records_by_machine(statuses).items() if not record["stale"]}


def problems_by_check(statuses: Iterable[Status]) -> dict[str, list[Problem]]:
    """Return the problems that the raftnodes know of. The keys are those of `Check.key`.

    If several machines run the same check, the first machine that has found a problem is used.
    """
    statuses = list(statuses)
    merged: dict[str, list[Problem]] = {}
    records = records_by_machine(statuses)
    for record in records.values():
        merged = problems_in(record) | merged
    # These two checks need only the status, so they work even if no alert service is running.
    for machine, record in records.items():
        merged[f"checks:{machine}"] = find_stale_record(machine, record)
    merged["rehearsal:"] = find_failed_rehearsals(statuses)
    return merged


def reported_problems(statuses: Iterable[Status]) -> list[Problem]:
    """Return the problems of the site's checks, without running a check or reading a setting."""
    return [problem for found in problems_by_check(statuses).values() for problem in found]


def find_stale_record(machine: str, record: CheckRecord) -> list[Problem]:
    """Return a problem if a machine's alert service has stopped recording its results."""
    return [Problem.create(ProblemKind.STALE_CHECKS, machine=machine)] if record["stale"] else []


def find_failed_rehearsals(statuses: Iterable[Status]) -> list[Problem]:
    """Return a problem for each database whose last restore rehearsal has failed."""
    return [
        Problem.create(ProblemKind.FAILED_REHEARSAL, rehearsal["text"], peer=rehearsal["node"])
        for status in statuses
        if (rehearsal := status.get("last_rehearsal")) and rehearsal["failed"]
    ]
