"""One machine's part in a restore. It serves again only if all data is back and its code fits.

A request that ran during a restore could delete a restored file whose row is about to return, or
save values from the previous data in a restored row. Code that ran before the missing migrations
would have its rows migrated a second time.

Once `hold()` has returned, the databases may change at any moment. So the application processes
stay disabled, even across a reboot, until the machine has asked its own databases for the outcome
(see `ops/restore/outcome.py`). The record of the restore lets the cutover's watchdog or the next
command do that, and is deleted last. A machine that may not serve stays in maintenance until a
deploy, a rollback or another restore starts it. A machine that the operator has stopped takes the
same steps, so that `start` cannot run code on a partly restored site, but it stays stopped.
"""

from __future__ import annotations

import json
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING, TypedDict

from . import commands, durable, holding, pausing, probes, services, visitors, watchdog, workers
from .services import StartedUnit
from .system import StepFailed, parse_json, progress, read_text

if TYPE_CHECKING:
    from pathlib import Path

    from .site import Site

START_TIMEOUT_S = 30
"""The time in which a restore commits its first entry, as in `ops/restore/outcome.py`."""


class Outcome(StrEnum):
    """What a restore has done to the databases."""

    RESTORED = "restored"
    UNFIT = "unfit"
    """All databases have been replaced, but the installed code does not fit them."""
    UNCHANGED = "unchanged"
    INCOMPLETE = "incomplete"
    """Only some databases have been replaced, or this machine cannot tell."""


class Record(TypedDict):
    """The state of an unfinished restore on this machine."""

    units: list[str]
    """The units that start when the machine resumes."""
    earlier_problem: str | None
    """The reason why an earlier restore has left the machine in maintenance, if it has."""
    versions: dict[str, int] | None
    """The schema versions before the restore. None as long as it cannot have changed any data."""


def begin(site: Site, paused_units: list[str]) -> bool:
    """Arrange for the restore to end in any case. Return False if this machine takes no part."""
    units = _units_to_resume(site, paused_units)
    if not units:
        return False
    earlier_problem = read_text(site.maintenance_file) if visitors.is_held(site) else None
    watchdog.install(site)
    _save(site, Record(units=units, earlier_problem=earlier_problem, versions=None))
    services.disable(units)
    return True


def _units_to_resume(site: Site, paused_units: list[str]) -> list[str]:
    if not visitors.is_in_maintenance(site):
        return [*pausing.units_to_restart(site, [site.web_unit]), *paused_units]
    if visitors.is_closed_by_deploy(site):
        return []  # Only a deploy may end this maintenance.
    # Without its raftnode, a stopped machine could not learn the outcome.
    if site.restoring_file.exists() or services.is_running(site.raftnode_unit):
        return _application_units(site)
    return []


def hold(site: Site, versions: dict[str, int]) -> None:
    """Hold new requests, and stop the web server."""
    record = _load(site)
    assert record is not None
    if record["earlier_problem"] is None:
        durable.write_text(site.restoring_file, _describe_incomplete_restore(site))
    if not visitors.is_in_maintenance(site):
        progress("Holding requests.")
        visitors.hold(site)
    visitors.stop_web_server(site, site.finish_s)
    record["versions"] = versions
    _save(site, record)


def is_unfinished(site: Site) -> bool:
    """Return whether a restore has begun on this machine, and has not ended."""
    return _record_path(site).exists()


def recover(site: Site, *, is_attended: bool) -> None:
    """End a restore whose command has disappeared, or raise `StepFailed` if that must wait."""
    if not is_unfinished(site):
        return
    progress("Ending an interrupted restore.")
    # The watchdog cannot know whether the restore is still running on another machine.
    end(site, START_TIMEOUT_S, may_continue=not is_attended)
    if is_unfinished(site):
        raise StepFailed(_describe_incomplete_restore(site))


def end(site: Site, wait_s: int, *, may_continue: bool, warning: str | None = None) -> Outcome:
    """Wait for the outcome, and then either resume or leave the machine in maintenance.

    With `may_continue`, the rest of an incomplete restore may still arrive, so the watchdog keeps
    trying. `warning` is the restore's own reason to believe that the code does not fit.
    """
    record = _load(site)
    assert record is not None
    pausing.resume_workers(site)  # This only ends the pause, because the units are disabled.
    outcome, problem = _examine(site, record, wait_s, warning)
    if problem is None:
        if explanation := read_text(site.stopped_file):
            _return_to_stop(site, explanation)
        else:
            _resume(site, record["units"])
        return outcome
    services.disable(_application_units(site))
    visitors.close(site, problem)
    if outcome != Outcome.INCOMPLETE or not (may_continue or probes.raftnode_problem(site)):
        _forget(site)
    return outcome


def _examine(
    site: Site, record: Record, wait_s: int, warning: str | None
) -> tuple[Outcome, str | None]:
    """Return the outcome, and the reason why the machine may not serve, if there is one."""
    if record["versions"] is None:
        return Outcome.UNCHANGED, record["earlier_problem"]
    with holding.until_a_peer_serves(site):
        outcome, report = _ask(site, record["versions"], wait_s)
    if outcome == Outcome.UNCHANGED:
        return outcome, record["earlier_problem"]
    if outcome == Outcome.INCOMPLETE:
        return outcome, _describe_incomplete_restore(site)
    if misfit := warning or report["misfit"]:
        return Outcome.UNFIT, f"A restore has left this machine in maintenance. {misfit}"
    return outcome, None


def find_outcome(site: Site, versions: dict[str, int]) -> Outcome:
    """Return what has happened to the databases so far, regardless of whether the code fits."""
    return _ask(site, versions, 0)[0]


def _ask(site: Site, versions: dict[str, int], wait_s: int) -> tuple[Outcome, dict[str, str]]:
    options = ["--skip-checks", "--timeout=30", f"--wait={wait_s}"]
    result = commands.manage(site, ["raftctl", "await-restore", json.dumps(versions), *options])
    last_line = result["stdout"].strip().rpartition("\n")[2]
    if last_line not in {Outcome.RESTORED, Outcome.UNCHANGED}:
        return Outcome.INCOMPLETE, {}
    return Outcome(last_line), parse_json(result["stdout"])


def _return_to_stop(site: Site, explanation: str) -> None:
    visitors.close(site, explanation)
    durable.remove(site.restoring_file)
    _forget(site)


def _resume(site: Site, units: list[str]) -> None:
    # A unit that fails to start must neither keep the others stopped nor block the next deploy.
    errors = [_try_to_start(site, unit) for unit in units if unit == site.web_unit]
    visitors.admit(site)
    errors += [_try_to_start(site, unit) for unit in units if unit != site.web_unit]
    _forget(site)
    if any(errors):
        raise StepFailed("\n".join(filter(None, errors)))


def _try_to_start(site: Site, unit: str) -> str | None:
    try:
        if unit != site.web_unit:
            StartedUnit(unit, reload=False)
            return None
        if visitors.is_in_maintenance(site):
            # A request to the socket may have started the web server with the previous data.
            with suppress(StepFailed):
                services.stop([unit])
        web = StartedUnit(unit, reload=False)
        web.wait(site, "The web server", lambda: _find_web_problem(site))
    except StepFailed as error:
        return str(error)
    return None


def _find_web_problem(site: Site) -> str | None:
    # Any response will do, because the health check may fail without a majority.
    return probes.NO_RESPONSE if probes.web_status(site) == probes.NO_RESPONSE else None


def _describe_incomplete_restore(site: Site) -> str:
    return (
        "This machine has not seen the end of a restore. If other machines are serving visitors, "
        f"run '{site.command('deploy')}' on your computer, which starts this machine with the "
        "current data. Otherwise, the site may be partly restored, so repeat the restore or run "
        "the undo command that it printed."
    )


def _application_units(site: Site) -> list[str]:
    return [site.web_unit, *workers.permanent_units(site)]


def _forget(site: Site) -> None:
    durable.remove(_record_path(site))
    watchdog.remove(site)


def _record_path(site: Site) -> Path:
    return site.records / "restore.json"


def _load(site: Site) -> Record | None:
    text = read_text(_record_path(site))
    return json.loads(text) if text else None


def _save(site: Site, record: Record) -> None:
    durable.write_text(_record_path(site), json.dumps(record), mode=0o600)
