"""Run `manage.py raftcutover` in a release, and define that command's input and output."""

from __future__ import annotations

import json
import re
import tempfile
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Any, NotRequired, TypedDict

from . import releases, services
from .preloading import PreloadedProcess
from .system import StepFailed, parse_json, process_options, progress, quote_output, try_run

if TYPE_CHECKING:
    from subprocess import CompletedProcess

    from raftdjango.integration.migration_analysis.reports import Reversal, Step

    from .site import Site

APPLY_WAIT_S = 3
HAS_APPLIED_SCRIPT = """
import json, sqlite3, sys, time
deadline = time.monotonic() + float(sys.argv[2])
for uri, index in json.loads(sys.argv[1]).items():
    database = sqlite3.connect(f"{uri}?mode=ro", uri=True)
    while database.execute("SELECT applied_index FROM raftdjango_state").fetchall()[0][0] < index:
        if time.monotonic() >= deadline:
            sys.exit(1)
        time.sleep(0.01)
"""

_preloaded: dict[tuple[str, str], PreloadedProcess] = {}
"""The process that `preload()` has started, by its release and action."""


class CutoverJob(TypedDict):
    """What one cutover is to do."""

    id: str
    release: str
    steps: list[Step]
    reversal: Reversal | None
    commands: list[list[str]]
    """The management commands that apply the release's migrations."""
    aliases: list[str]
    """The release's replicated databases."""
    retired: list[str]
    """All other releases that a machine might run."""


class Fit(StrEnum):
    """Which code fits the databases at the end of a cutover."""

    NEW = "new"
    PREVIOUS = "previous"
    NEITHER = "neither"


class CutoverRestorePoint(TypedDict):
    """The state of a database before a cutover."""

    source: str
    """`--as-of=INDEX`, or the path of a backup."""
    node: str | None
    """The machine that has the backup, or None if the archive has the data."""


class CutoverResult(TypedDict):
    """What a cutover has done to the databases."""

    fit: Fit | None
    """None while the cutover may still migrate."""
    restore_points: dict[str, CutoverRestorePoint]
    partial_step: NotRequired[Step | None]
    """A non-atomic step that may have committed some of its changes."""
    indexes: NotRequired[dict[str, int]]
    """Each database's log index after the cutover. Only the action `migrate` returns this key."""


def check_code_loads(site: Site, release_id: str) -> None:
    """Raise `StepFailed` if the release's web server or worker could not import its code."""
    unit = services.unit_in(releases.files_of(site, release_id), f"{site.name}-celery.service")
    celery_app = re.search(r' -A "?([\w.:]+)', unit)
    failure = "The new code cannot be loaded, so the site was not changed"
    call(site, release_id, "load", celery_app[1] if celery_app else "", failure)


def preload(site: Site, job: CutoverJob) -> None:
    """Load the first process that `migrate()` needs, so that visitors don't wait for its start.

    There is memory for one such process, because `check_code_loads()` has run beside the workers.
    If it exits early, `migrate()` starts an ordinary process instead.
    """
    reversal = job["reversal"]
    key = (reversal["release"], "reverse") if reversal else (job["release"], "migrate")
    command, options = _invocation(site, *key)
    _preloaded[key] = PreloadedProcess([*command, "--preload"], **process_options(**options))


def discard_preloaded() -> None:
    """End the preloaded process if it has not been used."""
    while _preloaded:
        _preloaded.popitem()[1].discard()


def migrate(site: Site, job: CutoverJob) -> CutoverResult:
    """Record the restore points, and perform the job's steps."""
    progress("Migrating.")
    if reversal := job["reversal"]:
        call(site, reversal["release"], "reverse", job, "The migrations could not be reversed")
    result: CutoverResult = call(site, job["release"], "migrate", job, "The migrations failed")
    return result


def conclude(site: Site, job: CutoverJob) -> CutoverResult:
    """Wait for a migration that is running on any machine, and prevent further migrations."""
    failure = "This machine cannot find out whether the cutover has migrated the databases"
    result: CutoverResult = call(site, job["release"], "conclude", job, failure)
    return result


def has_applied(site: Site, release_id: str, indexes: dict[str, int]) -> bool:
    """Return whether the databases reach the indexes soon. This is faster than loading Django."""
    build = releases.find_build(site, release_id)
    assert build is not None
    paths = build["layout"]["databases"]
    argument = json.dumps({Path(paths[alias]).as_uri(): indexes[alias] for alias in indexes})
    python = site.releases / release_id / ".venv/bin/python"
    command = [str(python), "-I", "-S", "-c", HAS_APPLIED_SCRIPT, argument, str(APPLY_WAIT_S)]
    return try_run(command, user=site.name).returncode == 0


def catch_up(site: Site, release_id: str) -> None:
    """Wait until this machine has applied the migrations that another machine has committed."""
    failure = "This machine has not applied the migrations, so the release was not started here"
    call(site, release_id, "catch_up", None, failure)


def reinstate(site: Site, release_id: str) -> None:
    """Let a release run although an earlier cutover may have retired it."""
    call(site, release_id, "reinstate", release_id, "The release could not be recorded")


def record_skipped(site: Site, release_id: str, nodes: list[str], outdated: list[str]) -> None:
    """Make the nodes pause for as long as they run any of the outdated releases."""
    arguments = {"nodes": nodes, "outdated": outdated, "release": release_id}
    call(site, release_id, "skip", arguments, "The skipped machines could not be recorded")


def call(site: Site, release_id: str, action: str, argument: object, failure: str) -> Any:
    """Return the result of an action, or raise `StepFailed` with `failure` and the output."""
    process = _run(site, release_id, action, json.dumps(argument))
    for line in map(str.strip, process.stdout.splitlines()):
        if line.startswith(("Applying", "Unapplying")):
            progress(line)
    if process.returncode:
        output = process.stderr or f"The process exited with status {process.returncode}."
        raise StepFailed(f"{failure}:\n{quote_output(output)}")
    return parse_json(process.stdout)["result"]


def _run(site: Site, release_id: str, action: str, text: str) -> CompletedProcess[str]:
    key = (release_id, action)
    if key in _preloaded and _preloaded[key].is_ready():
        return _preloaded.pop(key).run(text)
    discard_preloaded()
    command, options = _invocation(site, release_id, action)
    with tempfile.TemporaryFile() as request:
        request.write(text.encode())
        request.seek(0)
        return try_run(command, stdin=request, **options)


def _invocation(site: Site, release_id: str, action: str) -> tuple[list[str], dict[str, Any]]:
    build = releases.find_build(site, release_id)
    assert build is not None
    directory = site.releases / release_id
    # The locations are checked before the first raftnode starts, or while it is being repaired.
    variables = {"RAFTDJANGO_DEPLOYING": "1"} if action == "occupants" else {}
    options = {
        "user": site.name,
        "cwd": directory / build["release"]["project_directory"],
        "environment": build["release"]["environment"] | variables,
    }
    return [str(directory / ".venv/bin/python"), "manage.py", "raftcutover", action], options
