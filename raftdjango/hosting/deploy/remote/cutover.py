"""One machine's part in a cutover. `deploy/cutover.py` describes the whole procedure.

Once `hold()` has returned, another machine may migrate at any moment. So the machine's application
processes stay disabled, even across a reboot, until it knows which code fits. The record of the
cutover lets the watchdog or the next deploy end it, and is deleted last.
"""

from __future__ import annotations

import json
import re
import shlex
import time
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, TypedDict

from . import (
    activation,
    cutover_command,
    durable,
    holding,
    probes,
    proxy,
    proxy_config,
    releases,
    resuming,
    services,
    visitors,
    watchdog,
    workers,
)
from .cutover_command import Fit
from .services import StartedUnit
from .system import StepFailed, progress, read_text

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.integration.migration_analysis.reports import Step

    from .cutover_command import CutoverJob, CutoverResult
    from .records import Release
    from .site import Site

PARTIAL_STEP_RECORD = "partial-migration"
RESTORE_POINT_RECORD = "restore-point.json"
UNDO_POINT = re.compile(r"(?<=^--as-of=)\d+|\d{8}T\d{12}(?=\.sqlite3$)")
"""Finds the log index, or the timestamp of an undo backup, in the source of a restore point."""
NON_ATOMIC_ADVICE = (
    "A non-atomic migration may be partly applied. A deploy would repeat that part, and a rollback "
    "would not undo it. Unless that is harmless, restore the data first."
)


class Record(TypedDict):
    """The state of an unfinished cutover on this machine."""

    job: CutoverJob
    earlier_problem: str | None
    """The reason why the machine was in maintenance already, if it was."""
    is_stopped: bool
    """Whether the deploy may have learned that the old code has stopped here."""
    result: CutoverResult | None


class RestorePoint(TypedDict):
    """The data from before the last complete cutover that applied migrations."""

    time_ms: int
    steps: list[Step]
    undo: list[str]
    """The arguments of `restore --undo`."""
    node: str | None
    """The machine that has the backups, or None if the archive has the data."""


def can_hold(site: Site) -> bool:
    """Return whether a proxy is running that can hold this machine's visitors."""
    config = read_text(site.proxy_file) or ""
    return site.holding_file.name in config and services.is_active(site.proxy_unit)


def begin(site: Site, job: CutoverJob) -> None:
    """Arrange for the cutover to end in any case, and stop the workers."""
    watchdog.install(site)
    earlier_problem = read_text(site.maintenance_file)
    _save(site, Record(job=job, earlier_problem=earlier_problem, is_stopped=False, result=None))
    services.disable([site.web_unit, *workers.permanent_units(site)])
    workers.stop(site)


def set_hold_time(site: Site, hold_s: int) -> None:
    """Make the running proxy hold requests for up to `hold_s` seconds.

    The rest of the new configuration must wait, because the cutover may fail.
    """
    config = read_text(site.proxy_file)
    if config and (changed := proxy_config.with_hold_time(config, hold_s)) != config:
        proxy.configure(site, changed)


def hold(site: Site, release: Release, uploads: dict[str, str], finish_s: int) -> None:
    """Hold new requests, and stop the web server. Running requests get `finish_s` seconds."""
    record = _load(site)
    assert record is not None
    if release["id"] not in releases.history(site)[:1]:
        # From now on, a restore cannot tell whether the installed code may run.
        durable.remove(site.restoring_file)
    visitors.hold(site)
    visitors.stop_web_server(site, finish_s)
    releases.import_uploads(site, release, uploads)
    record["is_stopped"] = True
    _save(site, record)


def recover(site: Site, *, is_attended: bool = True) -> None:
    """End a cutover or a restore that an earlier command has left unfinished, if there is one."""
    resuming.recover(site, is_attended=is_attended)
    if is_unfinished(site):
        progress("Ending an interrupted cutover.")
        resume(site, None)
    finish(site)


def recover_unattended(site: Site) -> int:
    """Call `recover()` for the watchdog, and return a status of 1 if it must try again."""
    try:
        recover(site, is_attended=False)
    except StepFailed as error:
        progress(str(error))
    return int(is_unfinished(site))


def is_unfinished(site: Site) -> bool:
    """Return whether a cutover or a restore has begun on this machine, and has not ended."""
    return _record_path(site).exists() or resuming.is_unfinished(site)


def get_partial_step(site: Site) -> Step | None:
    """Return the migration that the last cutover may have left partly applied."""
    text = read_text(site.records / PARTIAL_STEP_RECORD)
    return json.loads(text) if text else None


def resume(site: Site, result: CutoverResult | None) -> Fit | None:
    """Serve visitors with the code that fits, and return which code that is.

    Without a result, ask the databases. If no code works, leave the machine in maintenance and
    raise `StepFailed`. Return None if the cutover never began here.
    """
    cutover_command.discard_preloaded()
    record = _load(site)
    if record is None:
        return None
    result = result or record["result"] or _find_result(site, record)
    if result["fit"] != Fit.PREVIOUS and result.get("partial_step") != get_partial_step(site):
        partial_step = json.dumps(result.get("partial_step"))
        durable.write_text(site.records / PARTIAL_STEP_RECORD, partial_step, mode=0o600)
    _save_restore_point(site, record, result)
    record["result"] = result
    _save(site, record)
    try:
        _start_web_server(site, record, result)
    except (StepFailed, OSError) as error:
        problem = _describe_failure(site, record, result, error)
        services.disable([site.web_unit])
        visitors.close(site, problem)
        services.stop([site.web_unit])
        # If the cluster is to blame, the code may work on the next attempt.
        if probes.raftnode_problem(site) is None:
            _forget(site)
        raise StepFailed(problem) from None
    visitors.admit(site)
    return result["fit"]


def _save_restore_point(site: Site, record: Record, result: CutoverResult) -> None:
    job = record["job"]
    # After an earlier attempt, the restore points may contain a part of a migration.
    is_first_attempt = record["earlier_problem"] is None and record["result"] is None
    has_applied = result["fit"] == Fit.NEW and result["restore_points"] and not job["reversal"]
    if is_first_attempt and has_applied:
        undo, node = _undo_arguments(result)
        time_ms = time.time_ns() // 10**9 * 1000
        point = RestorePoint(time_ms=time_ms, steps=job["steps"], undo=undo, node=node)
        with suppress(OSError):  # A full disk must not keep the site from starting.
            durable.write_text(site.records / RESTORE_POINT_RECORD, json.dumps(point), mode=0o600)


def get_restore_point(site: Site) -> RestorePoint | None:
    """Return the restore point that a rollback can offer."""
    text = read_text(site.records / RESTORE_POINT_RECORD)
    return json.loads(text) if text else None


def _find_result(site: Site, record: Record) -> CutoverResult:
    if not record["is_stopped"]:
        return {"fit": Fit.PREVIOUS, "restore_points": {}}
    try:
        with holding.until_a_peer_serves(site):
            return cutover_command.conclude(site, record["job"])
    except StepFailed as error:
        problem = (
            f"{error}\nThe machine serves no visitors itself, and keeps trying. Make sure that its "
            "raftnode and a majority of the machines are running."
        )
        visitors.close(site, problem)
        raise StepFailed(problem) from None


def _start_web_server(site: Site, record: Record, result: CutoverResult) -> None:
    if result["fit"] == Fit.NEW:
        activation.start_after_cutover(site, record["job"]["release"])
    elif result["fit"] == Fit.NEITHER or record["earlier_problem"] is not None:
        raise StepFailed("Only some of the migrations are complete, so no release fits the data.")
    else:
        _start_previous_web_server(site)


def _start_previous_web_server(site: Site) -> None:
    # Any response will do, because the health check may fail without a majority.
    def find_problem() -> str | None:
        return None if probes.get_page(site, probes.WEB_HEALTH_PATH) else probes.NO_RESPONSE

    StartedUnit(site.web_unit).wait(site, "The previous web server", find_problem)


def _describe_failure(site: Site, record: Record, result: CutoverResult, error: Exception) -> str:
    if result["fit"] == Fit.PREVIOUS and record["earlier_problem"]:
        return record["earlier_problem"]
    lines = [
        f"The cutover to release {record['job']['release']} failed. {error}",
        (
            "Visitors get the maintenance page, unless another machine works. On your computer, "
            f"fix the cause and run '{site.command('deploy')}' again. To return to the previous "
            f"release instead, run '{site.command('rollback')}'."
        ),
    ]
    if result.get("partial_step"):
        lines.append(NON_ATOMIC_ADVICE)
    lines += describe_restore_points(site, result)
    if record["earlier_problem"] and record["earlier_problem"] != read_text(site.stopped_file):
        # Only the first attempt has restore points from before all the migrations.
        lines += ["The machine was already in maintenance:", record["earlier_problem"]]
    return "\n".join(lines)


def describe_restore_points(site: Site, result: CutoverResult) -> list[str]:
    """Return the sentences that say how to restore the databases that a cutover has migrated."""
    undo, node = _undo_arguments(result)
    if not undo:
        return []
    words = ["restore", "--undo", *undo, *(["--node", node] if node else [])]
    return [
        "To restore the data to its state before this cutover, and discard all later writes, run: "
        f"{site.command(shlex.join(words))}",
        "Afterward, the site stays in maintenance until you migrate again, deploy a fix, or run "
        f"'{site.command('rollback')}'.",
    ]


def _undo_arguments(result: CutoverResult) -> tuple[list[str], str | None]:
    # Unlike a time, `--undo` names an exact state, and keeps the other databases.
    points = result["restore_points"]
    undo = []
    for alias, point in points.items():
        match = UNDO_POINT.search(point["source"])
        assert match
        undo.append(f"{alias}:{match[0]}")
    return undo, next(filter(None, (point["node"] for point in points.values())), None)


def finish(site: Site) -> None:
    """Start the remaining services of a machine that has resumed, and end the cutover."""
    record = _load(site)
    if record is None:
        watchdog.remove(site)
        return
    if record["result"] is None or site.maintenance_file.exists():
        return  # The watchdog will try to resume.
    is_new = record["result"]["fit"] == Fit.NEW
    # The cutover ends even if a service fails, or it would block the deploy that has the fix.
    errors: list[str] = []
    with _collecting(errors):
        started = workers.start(site)
    if is_new:
        with _collecting(errors):
            activation.complete_after_cutover(site, record["job"]["release"])
    _forget(site)
    if errors:
        raise StepFailed("\n".join(errors))
    if is_new:
        workers.wait_until_working(site, started)


@contextmanager
def _collecting(errors: list[str]) -> Iterator[None]:
    try:
        yield
    except StepFailed as error:
        errors.append(str(error))


def _forget(site: Site) -> None:
    durable.remove(_record_path(site))
    watchdog.remove(site)


def _record_path(site: Site) -> Path:
    return site.records / "cutover.json"


def _load(site: Site) -> Record | None:
    text = read_text(_record_path(site))
    return json.loads(text) if text else None


def _save(site: Site, record: Record) -> None:
    durable.write_text(_record_path(site), json.dumps(record), mode=0o600)
