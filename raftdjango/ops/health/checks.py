"""The list of checks that, together with the state of the cluster, decides the site's health.

To add a check, add an entry to `CHECKS`, with a `ProblemKind` for each problem that it can find.
The status, its JSON, the admin, the metrics and the emails then report those problems:

* The alert service runs every check, records the results for the raftnodes, and sends the emails.
* The status and the admin run the checks that they can afford, and take the remaining results,
  including those of the other machines, from the raftnode (see `check_site()`).
* The metrics show the recorded results (see `node/status/site_checks.py`).
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, auto
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import get_settings, group_of, is_cache_only
from raftdjango.consistency import local
from raftdjango.locks import lock_database_alias
from raftdjango.models import LockPlace
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.site_checks import problems_by_check
from raftdjango.ops.cron.jobs import is_locked, lock_name
from raftdjango.ops.health import (
    backup_age,
    container,
    container_files,
    late_runs,
    proxies,
    services,
    unsent_changes,
)
from raftdjango.ops.health.services import can_write
from raftdjango.ops.health.site_health import add_problems
from raftdjango.ops.health.status import describe_overload
from raftdjango.utils.files.space import bytes_to_keep_free

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from raftdjango.ops.health.services import Findings
    from raftdjango.ops.health.site_view import SiteView

CATCH_UP_S = 60
"""The time that a scheduler gets to make up for a pause of the site."""

OWN_JOB_PREFIX = "raftdjango-"
"""The daily backup, its retry and the restore rehearsals run as jobs with this prefix."""


class Shortage(NamedTuple):
    """A database that is too large for a machine's free space."""

    needed_bytes: int
    free_bytes: int
    alias: str


def check_rejections(site: SiteView) -> Findings:
    """Return a problem if a web server has recently rejected requests because of overload."""
    if not can_write(site):
        return None
    loads = [load for status in site.statuses if (load := status.get("load"))]
    worst = max(loads, key=lambda load: load["rejected_requests"], default=None)
    if worst is None or not worst["rejected_requests"]:
        return []
    return [Problem.create(ProblemKind.REJECTED_REQUESTS, describe_overload(worst) or "")]


def check_restore_space(site: SiteView, node: str) -> Findings:
    """Return a problem if a machine has too little free space to restore one of its databases."""
    if not can_write(site) or _is_nearly_full(site, node):
        return None
    # A cache is neither backed up nor restored.
    shortages = [
        item for item in _find_shortages(site, node) if not is_cache_only(group_of(item.alias))
    ]
    if not shortages:
        return []
    if _is_backing_up():  # A backup uses some of the space that is kept for it.
        return None
    needed_bytes, free_bytes, alias = max(shortages)
    detail = (
        f"{node} has {free_bytes >> 20:,} MiB of free disk space, but a backup or a restore of the "
        f"database {alias} needs up to {needed_bytes >> 20:,} MiB."
    )
    return [Problem.create(ProblemKind.RESTORE_SPACE, detail, machine=node)]


def _find_shortages(site: SiteView, node: str) -> list[Shortage]:
    shortages = []
    for overview in site.databases:
        for row in overview.status["members"]:
            free_bytes = row.get("free_bytes")
            needed_bytes = bytes_to_keep_free(row.get("database_bytes") or 0)
            if row["id"] == node and free_bytes is not None and free_bytes < needed_bytes:
                shortages.append(Shortage(needed_bytes, free_bytes, overview.alias))
    return shortages


def _is_nearly_full(site: SiteView, node: str) -> bool:
    """Return whether the cluster's health already reports the machine's disk."""
    kinds = {ProblemKind.DISK_LOW, ProblemKind.DISK_FULL}
    return any(problem.kind in kinds and problem.machine == node for problem in site.problems)


def _is_backing_up() -> bool:
    slots = LockPlace.objects.using(lock_database_alias())
    own_slots = slots.filter(lock__name__startswith=lock_name(OWN_JOB_PREFIX))
    return any(map(is_locked, set(own_slots.values_list("lock_id", flat=True))))


class Cost(IntEnum):
    """How long a check can take, which determines who runs it."""

    QUICK = auto()
    """The check reads only local data. The admin runs it at every refresh."""
    MODERATE = auto()
    """The check starts a program or loads code. The admin uses its recorded result."""
    SLOW = auto()
    """The check can take seconds. The alert service runs it in the background, once a minute."""
    NETWORK = auto()
    """The check waits for other machines. Even `raftctl status` uses its recorded result."""


class Scope(Enum):
    """What a check inspects."""

    SITE = auto()
    """Replicated data, so all machines get the same result."""
    THIS_MACHINE = auto()
    EACH_MACHINE = auto()
    """The machine that is the check's target. Two observers can get different results."""


@dataclass(frozen=True)
class Check:
    """One check. In the subjects of its emails, `{}` stands for the machine or the job."""

    name: str
    """The name is stored in the audit trail and must not change."""
    find: Callable[..., Findings]
    """Takes the `SiteView` and, if the check has `targets`, one target."""
    cost: Cost = Cost.QUICK
    scope: Scope = Scope.SITE
    alerts: Mapping[ProblemKind, str] = field(default_factory=dict)
    """The subject of the email for each kind of problem, worst first."""
    recovery: str = ""
    """The subject of the email once the problem has ended. Without one, no such email is sent."""
    shown_after_s: float = 0.0
    """How long a problem must last before the status shows it. Only the alert service can tell."""
    affects_exit_status: bool = False
    """Whether `status --check` fails. A rolling restart waits on it, so most checks must not."""
    targets: Callable[[], Iterable[str]] | None = None
    target: str = ""
    """The machine or job to inspect. `list_checks()` sets this field."""

    @property
    def key(self) -> str:
        """Identifies the check and its target across all machines."""
        return f"{self.name}:{self.target}"

    def run(self, site: SiteView) -> Findings:
        """Run the check, and report any exception as a problem."""
        try:
            with local():
                return self.find(site, self.target) if self.targets else self.find(site)
        except Exception as error:  # One broken check must not hide the results of the others.
            # The repr() of some exceptions, such as UnicodeError, contains all of their input.
            return [self.describe_failure(f"{type(error).__name__}: {str(error)[:500]}")]

    def describe_failure(self, reason: str) -> Problem:
        """Return the problem that stands in for the result of a check that could not finish."""
        node = get_settings().node_id
        detail = f"{node} could not complete the health check {self.name!r}. {reason}"
        problem = Problem.create(ProblemKind.FAILED_CHECK, detail, machine=node)
        return replace(problem, subject=self.name)


CHECKS = (
    Check(
        "web",
        services.check_web_server,
        Cost.MODERATE,
        Scope.THIS_MACHINE,
        alerts={
            ProblemKind.MAINTENANCE: "A deploy or restore has left the maintenance page on {}",
            ProblemKind.CUTOVER: "A deploy or restore is still showing the maintenance page on {}",
            ProblemKind.WEB_SERVER: "The web server is not running on {}",
        },
        recovery="The web server has recovered on {}",
        affects_exit_status=True,
    ),
    Check(
        "container",
        container.check_container,
        scope=Scope.THIS_MACHINE,
        alerts={
            ProblemKind.OUTDATED_VOLUME: "The volume of {} is outdated, so it serves no visitors",
            ProblemKind.UNCONFIRMED_VOLUME: "The container of {} has started without its bucket",
            ProblemKind.WAITING_CONTAINER: "The container of {} serves no visitors",
            ProblemKind.UNCLAIMED_ARCHIVE: "The container of {} cannot use the archive",
            ProblemKind.STOPPED_UNIT: "A process keeps crashing on {}",
        },
        recovery="The container of {} has recovered",
        affects_exit_status=True,
    ),
    Check(
        "automatic-restore",
        container.check_restore,
        alerts={ProblemKind.AUTOMATIC_RESTORE: "The site was restored automatically"},
        affects_exit_status=True,
    ),
    Check(
        "files",
        container_files.check_files,
        scope=Scope.THIS_MACHINE,
        alerts={ProblemKind.UNSAVED_FILES: "The next update will delete files on {}"},
        recovery="The container of {} no longer has files outside its volume",
    ),
    Check(
        "proxy",
        proxies.check_proxy,
        Cost.NETWORK,
        Scope.EACH_MACHINE,
        alerts={
            ProblemKind.UNRESPONSIVE_PROXY: "The proxy is not responding on {}",
            ProblemKind.INVALID_CERTIFICATE: "A certificate is missing or invalid on {}",
            ProblemKind.OVERDUE_RENEWAL: "A certificate is not being renewed on {}",
        },
        recovery="The proxy has recovered on {}",
        targets=proxies.probed_machines,
    ),
    Check(
        "release",
        services.check_release,
        Cost.MODERATE,
        Scope.THIS_MACHINE,
        alerts={
            ProblemKind.UNFIT_RELEASE: "The release on {} does not fit the data",
            ProblemKind.OUTDATED_RELEASE: "{} has missed a deploy",
        },
        recovery="The release on {} fits the data again",
    ),
    Check(
        "unit",
        services.check_units,
        Cost.SLOW,
        Scope.THIS_MACHINE,
        alerts={ProblemKind.STOPPED_UNIT: "A service is not running on {}"},
        recovery="The services have recovered on {}",
    ),
    Check(
        "task",
        services.check_tasks,
        Cost.SLOW,
        alerts={ProblemKind.UNTAKEN_TASKS: "No worker is taking tasks"},
        recovery="Tasks are no longer waiting for a worker",
        affects_exit_status=True,
    ),
    Check(
        "task-delay",
        services.check_task_delays,
        Cost.SLOW,
        alerts={ProblemKind.DELAYED_TASKS: "Tasks have been waiting for hours"},
        recovery="The workers are no longer hours behind",
    ),
    Check(
        "subscription",
        unsent_changes.check_subscriptions,
        Cost.SLOW,
        alerts={ProblemKind.UNSENT_CHANGES: "An @on_change task is not receiving its changes"},
        recovery="No changes are waiting for an @on_change task anymore",
    ),
    Check(
        "overload",
        check_rejections,
        alerts={ProblemKind.REJECTED_REQUESTS: "The site is rejecting visitors"},
        recovery="The site is no longer rejecting visitors",
        shown_after_s=120,
    ),
    Check(
        "space",
        check_restore_space,
        scope=Scope.EACH_MACHINE,
        alerts={ProblemKind.RESTORE_SPACE: "The disk is too small for a restore on {}"},
        recovery="The disk has room for a restore again on {}",
        targets=lambda: get_settings().nodes,
    ),
    Check(
        "dead-letter",
        services.check_dead_letters,
        alerts={ProblemKind.DEAD_LETTERS: "Tasks have been dead-lettered"},
        recovery="The dead-lettered tasks have been sent again or canceled",
    ),
    Check(
        "job",
        services.check_job,
        alerts={ProblemKind.FAILED_JOB: "The job {} has failed"},
        recovery="The job {} has succeeded again",
        targets=services.declared_jobs,
    ),
    Check(
        "interrupted-job",
        services.check_job_finished,
        alerts={ProblemKind.INTERRUPTED_JOB: "The job {} did not finish"},
        recovery="The job {} has run to its end again",
        targets=services.declared_jobs,
    ),
    Check(
        "late-job",
        late_runs.check_job_started,
        Cost.SLOW,
        alerts={ProblemKind.LATE_RUN: "The job {} has not been started"},
        recovery="The job {} has been started again",
        shown_after_s=CATCH_UP_S,
        targets=services.declared_jobs,
    ),
    Check(
        "late-task",
        late_runs.check_tasks_sent,
        Cost.SLOW,
        alerts={ProblemKind.LATE_RUN: "Celery's scheduler is not sending tasks"},
        recovery="Celery's scheduler is sending tasks again",
        shown_after_s=CATCH_UP_S,
    ),
    Check(
        "backup",
        backup_age.check_backups,
        alerts={ProblemKind.OVERDUE_BACKUP: "Backups are overdue"},
        recovery="Backups have resumed",
    ),
    Check(
        "rehearsal",
        services.check_rehearsals,
        alerts={ProblemKind.FAILED_REHEARSAL: "The restore rehearsal has failed"},
        recovery="The restore rehearsal is no longer failing",
    ),
    Check(
        "checks",
        services.check_alert_service,
        scope=Scope.EACH_MACHINE,
        alerts={ProblemKind.STALE_CHECKS: "The alert service has stopped on {}"},
        recovery="The alert service has recovered on {}",
        targets=lambda: get_settings().nodes,
    ),
    Check("coverage", services.check_coverage),
)

Results = dict[str, list[Problem]]
"""The problems that each check has found, by `Check.key`."""


def list_checks() -> list[Check]:
    """Return this machine's checks, with a separate check for each target."""
    checks: list[Check] = []
    for check in CHECKS:
        default = get_settings().node_id if check.scope is Scope.THIS_MACHINE else ""
        targets = check.targets() if check.targets else [default]
        checks += (replace(check, target=target) for target in targets)
    return checks


def run_checks(site: SiteView, cost_max: Cost) -> Results:
    """Run the checks up to the given cost, and omit those that cannot tell at present."""
    checks = [item for item in list_checks() if item.cost <= cost_max and not item.shown_after_s]
    results = {check.key: check.run(site) for check in checks}
    return {key: findings for key, findings in results.items() if findings is not None}


def check_site(site: SiteView, results: Results | None = None) -> SiteView:
    """Return the health of the whole site, given the view of all of its databases.

    `results` take precedence over the recorded results. By default, the quick checks are run.
    """
    if results is None:
        results = run_checks(site, Cost.QUICK)
    return add_problems(site, merge_results(site, results))


def merge_results(site: SiteView, results: Results) -> list[Problem]:
    """Return the problems in `results` and those recorded for other checks, in display order."""
    merged = problems_by_check(site.statuses) | results
    # A check that fails here may also have failed in this machine's alert service.
    distinct = {problem.text: problem for key in sorted(merged) for problem in merged[key]}
    return sorted(distinct.values(), key=lambda problem: problem.kind.value)
