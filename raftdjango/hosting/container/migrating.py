"""Migrate when a container starts, or explain why its release must not run.

Images have no version that we could trust, so a *release* is identified by its migrations and its
models' columns. Each release is recorded before it first runs. A migration that breaks running code
is a cutover (see `hosting/cutover/`), which retires all other recorded releases. No deploy watches
over it, so its job is recorded too, and the next container that needs the result concludes it.
"""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import sqlite3
import traceback
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.apps import apps
from django.core.management import call_command
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import (
    backed_up_aliases,
    get_settings,
    main_alias,
    replicated_aliases,
)
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, ReplicationError
from raftdjango.formats.system_tables.site_tables import DROPS_REVOKED
from raftdjango.hosting.container import pause, records
from raftdjango.hosting.container.records import CUTOVER, RELEASE
from raftdjango.hosting.container.supervisor import log
from raftdjango.hosting.container.volume import ownership_file
from raftdjango.hosting.cutover import migrating as cutover
from raftdjango.hosting.cutover import records as cutover_records
from raftdjango.hosting.deploy.migration_plan import describe_gaps
from raftdjango.hosting.deploy.plan_text import describe_steps, warn_about_change_tasks
from raftdjango.hosting.deploy.remote.cutover_command import Fit
from raftdjango.integration.migration_analysis import pending
from raftdjango.integration.migration_analysis.databases import migrated_aliases, read_states
from raftdjango.integration.migration_analysis.history import load_files
from raftdjango.integration.migration_analysis.reports import abbreviate, to_set
from raftdjango.integration.migration_analysis.schema import managed_tables, tables_of
from raftdjango.integration.migration_lease import migration_lock
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health import release_fit
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.ops.restore.site_sources import format_backup_undo
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import CONTAINER
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.hosting.container.inquiry import Inquiry
    from raftdjango.hosting.deploy.remote.cutover_command import CutoverJob, CutoverResult
    from raftdjango.integration.migration_analysis.reports import PendingReport, Step

DOWNTIME_VARIABLE = "RAFTDJANGO_ALLOW_DOWNTIME"
DROP_VARIABLE = "RAFTDJANGO_ALLOW_DROP"
STATUS_TIMEOUT_S = 10.0
RAFTNODE_START_S = 60.0


class MigrationFailed(Exception):
    """A migration has failed for a reason that another attempt would not remove."""


def release_id() -> str:
    """Return the id that all images share whose code needs the same schema."""
    tables = {table: sorted(columns) for table, columns in tables_of(apps).items()}
    text = json.dumps([sorted(load_files().disk_migrations), tables], sort_keys=True)
    return f"image-{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def bring_up_to_date(release: str, inquiry: Inquiry) -> None:
    """Return when the databases fit the release, or raise an error that says why they don't."""
    _wait_for_raftnode()
    try:
        aliases = _catch_up()
    except ReplicationError:
        # Some pages may need no proof of current data. The fence holds if this machine is behind.
        if _has_run_before(release):
            return
        raise
    if _has_run_before(release):
        return

    def report_holder(holder: str) -> None:
        log(f"{holder} is migrating the site. Waiting for it to finish.")

    with migration_lock(replication_of(connections[main_alias()]), on_wait=report_holder):
        cutover.catch_up(aliases)
        jobs: list[CutoverJob] = list(records.read(CUTOVER).values())
        results = [_conclude(job) for job in jobs]
        for job, result in zip(jobs, results, strict=True):
            _check_survives(release, job, result)
        _migrate(release, aliases, inquiry, was_tried=any(j["release"] == release for j in jobs))


def _wait_for_raftnode() -> None:
    """Wait for a raftnode that is still loading the project, but not for one that cannot start."""
    for _ in polling(RAFTNODE_START_S):
        with suppress(Unreachable):
            get_status(main_alias(), timeout_s=STATUS_TIMEOUT_S)
            return


def _catch_up() -> list[str]:
    """Catch up with the cluster, and return the databases that a cutover can fence."""
    # A new database is unavailable until most containers have been replaced.
    served = [
        alias
        for alias in replicated_aliases()
        if not replication_of(connections[alias])
        .client.status(timeout_s=STATUS_TIMEOUT_S)
        .get("being_added")
    ]
    aliases = [alias for alias in backed_up_aliases() if alias in served]
    cutover.catch_up(aliases)
    return aliases


def _has_run_before(release: str) -> bool:
    """Return whether the release has been admitted to this data, and nothing has changed that."""
    if release not in records.read(RELEASE):
        return False
    if release_fit.is_retired_in(release_fit.read_site_records(), release):
        return False
    files = load_files()
    states = read_states(migrated_aliases(deploy_settings().migrate), tables=())
    return not any(
        pending.Pending(files, to_set(state["applied"])).migrations for state in states.values()
    )


def is_every_release_retired() -> bool:
    """Return whether releases have used this data, and none of them may use it any more."""
    with suppress(sqlite3.Error):
        site_records = release_fit.read_site_records()
        releases = records.read(RELEASE)
        return bool(releases) and all(release_fit.is_retired_in(site_records, r) for r in releases)
    return False


def _conclude(job: CutoverJob) -> CutoverResult:
    result = cutover_records.read_result(job["id"])
    return result if result and result["fit"] else cutover.conclude(job)


def _check_survives(release: str, job: CutoverJob, result: CutoverResult) -> None:
    """Raise `OperationAborted` if a cutover has made changes that the release was retired for."""
    if release not in job["retired"]:
        return
    states = read_states({step["alias"] for step in job["steps"]}, tables=())
    known = load_files().disk_migrations
    steps = [
        step
        for step in job["steps"]
        if step["hazard"]
        and (step["app"], step["name"]) not in known
        and to_set(step["records"]) <= to_set(states[step["alias"]]["applied"])
    ]
    if partial_step := result.get("partial_step"):
        steps.append(partial_step)
    if steps:
        raise OperationAborted(
            f"This image no longer fits the data, which {_names(steps)} has changed. Start an "
            f"image that has that migration. {_describe_return(result)}"
        )


def _describe_return(result: CutoverResult) -> str:
    words = []
    place = "a container"
    for alias, point in result["restore_points"].items():
        if point["node"]:
            words.append(format_backup_undo(alias, Path(point["source"])))
            place = f"the container of {point['node']}"
        else:
            words.append(f"{alias}:{point['source'].removeprefix('--as-of=')}")
    command = CONTAINER.command("restore", "--undo", *words)
    return (
        "To return to the data from before the migration, and discard all later writes, run this "
        f"command in {place}: {command}"
    )


def _migrate(release: str, aliases: list[str], inquiry: Inquiry, *, was_tried: bool) -> None:
    served = {*aliases, *(set(connections) - set(replicated_aliases()))}
    listed = [alias for alias in deploy_settings().migrate if alias in served]
    migrated = [alias for alias in migrated_aliases(listed) if alias in served]
    report = pending.analyze(read_states(migrated, managed_tables()))
    steps = report["steps"]
    _check_models(report, is_known=release in records.read(RELEASE))
    if steps:
        _check_is_allowed(steps, inquiry, was_tried=was_tried)
    for warning in warn_about_change_tasks(steps, report["databases"]):
        log(warning)
    commands = list(map(_migrate_command, listed))
    if any(step["hazard"] or step["drops"] for step in steps):
        _cut_over(release, steps, commands, aliases)
        _forget_revocations(steps)
    else:
        _migrate_beside_running_code(commands)
        cutover_records.reinstate(aliases, release)
    records.create_table()
    records.write(RELEASE + release)


def _migrate_command(alias: str) -> list[str]:
    # Without --database, `migrate` also covers the shards.
    options = [] if alias == DEFAULT_DB_ALIAS else [f"--database={alias}"]
    return ["migrate", "--no-input", "--skip-checks", *options]


def _migrate_beside_running_code(commands: list[list[str]]) -> None:
    try:
        for command in commands:
            call_command(*command)
    except Exception as error:
        raise _failure(error, "The previous image still fits the data.") from None


def _check_models(report: PendingReport, *, is_known: bool) -> None:
    for alias, creations in report["creations"].items():
        if labels := creations["duplicates"]:
            raise OperationAborted(
                f"The new migrations add {abbreviate(labels)}, which the database {alias!r} "
                "already has, so they would fail or overwrite the existing values. Build an image "
                "with the migration files as they were applied."
            )
    certain = [gap for gap in report["gaps"] if gap["is_certain"]]
    if certain and not is_known:
        raise OperationAborted(describe_gaps(certain, "would"))
    if report["gaps"]:
        log(describe_gaps(report["gaps"], "may"))


def _check_is_allowed(steps: list[Step], inquiry: Inquiry, *, was_tried: bool) -> None:
    if inquiry.failure:
        raise MigrationFailed(inquiry.failure)
    # One container is being replaced anyway, and a restore has already stopped all of them.
    has_others = len(get_settings().nodes) > 1 and not inquiry.follows_restore
    hazards = _labels(step for step in steps if step["hazard"] and has_others)
    requirements = [
        _require_for_drops(steps),
        _require(
            DOWNTIME_VARIABLE, hazards, "To stop the other containers until they are replaced"
        ),
    ]
    if any(requirements):
        lines = ["Nothing was migrated.", *describe_steps(steps), *filter(None, requirements)]
        raise OperationAborted("\n".join(lines))
    if inquiry.follows_restore and was_tried:
        raise OperationAborted(
            f"The data has been restored to the moment before {_names(steps)}. Start the previous "
            "image. To apply the migration again instead, restart this container."
        )


def _require_for_drops(steps: list[Step]) -> str:
    """After a restore, add its time to the migrations, so that no earlier value can name them."""
    drops = [step for step in steps if step["drops"]]
    times = _revocations(drops).values()
    if not times:
        return _require(DROP_VARIABLE, _labels(drops), "To drop this data")
    purpose = (
        "A restore may have brought this data back. To keep it, start an image that does not have "
        "these migrations. To drop it"
    )
    stamped = {f"{name}@{max(times)}" for name in _labels(drops)}
    return _require(DROP_VARIABLE, stamped, purpose, accepts_all=False)


def _revocations(steps: list[Step]) -> dict[str, int]:
    """Return when a restore has revoked the permission for these steps' drops, by alias."""
    aliases = {step["alias"] for step in steps if step["drops"]} & set(replicated_aliases())
    return {
        alias: restored_at
        for alias in aliases
        for restored_at in records.read(DROPS_REVOKED, alias).values()
    }


def _forget_revocations(applied: list[Step]) -> None:
    for alias in _revocations(applied):
        records.delete(DROPS_REVOKED, alias)


def _require(variable: str, names: set[str], purpose: str, *, accepts_all: bool = True) -> str:
    """The variable names the migrations, so that a forgotten value allows nothing in the future."""
    allowed = set(os.environ.get(variable, "").replace(",", " ").split())
    if names <= allowed or (accepts_all and "all" in allowed):
        return ""
    value = ",".join(sorted(names))
    return f"{purpose}, start the container with this variable: {variable}={value}"


def _labels(steps: Iterable[Step]) -> set[str]:
    return {f"{step['app']}.{step['name']}" for step in steps}


def _cut_over(
    release: str, steps: list[Step], commands: list[list[str]], aliases: list[str]
) -> None:
    is_breaking = any(step["hazard"] for step in steps)
    job: CutoverJob = {
        "id": f"cutover-{secrets.token_hex(6)}",
        "release": release,
        "steps": steps,
        "reversal": None,
        "commands": commands,
        "aliases": aliases,
        "retired": sorted(records.read(RELEASE).keys() - {release}) if is_breaking else [],
    }
    log("\n".join(describe_steps(steps)))
    records.create_table()
    with ExitStack() as paused:
        if job["retired"]:
            _let_tasks_finish(paused)
        records.write(CUTOVER + job["id"], job)
        # The restore point may need a backup, during which no worker must take another task.
        _apply(job, on_retired=paused.close)


def _apply(job: CutoverJob, on_retired: Callable[[], object]) -> None:
    try:
        result = cutover.migrate(job, on_retired)
    except SystemExit:
        cutover.conclude(job)
        raise
    except Exception as error:
        result = cutover.conclude(job)
        if result["fit"] != Fit.NEW:
            raise _failure(error, _describe_fit(result)) from None
        traceback.print_exception(error)
    if result["fit"] != Fit.NEW:
        raise MigrationFailed(f"'migrate' did not follow the plan. {_describe_fit(result)}")
    log(f"The migrations have been applied. {_describe_return(result)}")


def _let_tasks_finish(paused: ExitStack) -> None:
    """Stop the other containers' workers, because a task that met the fence would run again."""
    settings = get_settings()
    nodes = settings.nodes.keys() - ({settings.node_id} if ownership_file().exists() else set())
    if not nodes:
        return
    log(
        "Waiting for the workers and jobs of the other containers to finish. A container that does "
        f"not answer counts as stopped after {pause.LEASE_MS // 1000} seconds."
    )
    requester = pause.Requester(nodes, deploy_settings().stop_timeout_s, is_for_cutover=True)
    # Each container checks its release before it resumes, and by then it finds the fence.
    paused.callback(requester.end, has_succeeded=True)
    requester.stop_workers()


def _describe_fit(result: CutoverResult) -> str:
    if result["fit"] == Fit.PREVIOUS:
        return "The previous image still fits the data."
    return f"The previous image no longer fits the data. {_describe_return(result)}"


def _failure(error: Exception, consequence: str) -> Exception:
    if isinstance(error, ClusterUnavailable | CommitUncertain):
        return error  # The next attempt may succeed.
    traceback.print_exception(error)
    return MigrationFailed(
        f"A migration has failed with {type(error).__name__}: {error}\nStart a corrected image, or "
        f"restart this container to try again. {consequence}"
    )


def _names(steps: Iterable[Step]) -> str:
    return abbreviate(f"{step['app']}.{step['name']}" for step in steps)
