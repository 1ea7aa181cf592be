"""Decide which migrations a deploy applies or reverses, and whether running code tolerates them.

The code to be deployed analyzes its pending migrations. If the databases also have migrations that
this code is missing, a retained release analyzes those. See
`raftdjango/integration/migration_analysis/`.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from operator import itemgetter
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy.console import on_each
from raftdjango.hosting.deploy.plan_text import describe_steps, warn_about_change_tasks
from raftdjango.hosting.deploy.release_analysis import Releases
from raftdjango.hosting.deploy.remote import analysis
from raftdjango.integration.migration_analysis import extra as extra_analysis
from raftdjango.integration.migration_analysis.reports import (
    MigrationProblem,
    abbreviate,
    format_keys,
    to_json,
    to_set,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from raftdjango.hosting.deploy.config import Config
    from raftdjango.hosting.deploy.machine import Machine
    from raftdjango.integration.migration_analysis.reports import (
        Catalog,
        ExtraReport,
        Gap,
        Key,
        Keys,
        PendingReport,
        Reversal,
        Step,
    )

_PROBLEMS = {
    "missing": "The code needs {labels}, which {verb} be missing after the deploy.",
    "null": "The code allows NULL in {labels}, which the database {verb} reject after the deploy.",
    "omitted": "The code has no value for {labels}, which the database {verb} still require in "
    "every new row.",
}


@dataclass
class MigrationPlan:
    """What a deploy does to the schemas of the databases."""

    steps: list[Step] = field(default_factory=list)
    """The steps in the order of execution. Backward steps come first."""
    reversal: Reversal | None = None
    reversal_problem: str | None = None
    """Why the backward steps cannot be carried out."""
    warnings: list[str] = field(default_factory=list)
    tolerated: Keys = field(default_factory=list)
    """The applied migrations that are missing from the code, but that it tolerates."""
    kept: dict[str, Keys] | None = None
    """The migrations that the operator has chosen to keep, or None if there is nothing to store."""

    def describe(self) -> list[str]:
        """Return lines that list the migrations, their hazards and the data that they drop."""
        lines = describe_steps(self.steps)
        if self.tolerated:
            lines.append(
                "These migrations are missing from the code, but stay applied because the code "
                f"tolerates them: {format_keys(self.tolerated)}."
            )
        return lines


def make_plan(
    machine: Machine, config: Config, release_id: str | None, *, keep_migrations: bool = False
) -> MigrationPlan:
    """Return the plan for a complete release, or for this computer's code if the id is None."""
    try:
        return _Planner(machine, config, release_id, keep_migrations=keep_migrations).run()
    except MigrationProblem as problem:
        raise OperationAborted(f"{problem} Nothing was migrated.") from None


def record_kept(machines: Sequence[Machine], plan: MigrationPlan) -> None:
    """Store the migrations that the operator has chosen to keep, so that no deploy asks again.

    Call this for every plan. The choice then reaches new machines, and it expires when code that
    has the migrations is deployed.
    """
    if (kept := plan.kept) is not None:
        on_each(machines, lambda item: item.call(analysis.write_record, analysis.KEPT, kept))


class _Planner:
    """Makes one plan."""

    def __init__(
        self, machine: Machine, config: Config, release_id: str | None, *, keep_migrations: bool
    ) -> None:
        self._keep_migrations = keep_migrations
        self._releases = Releases(machine, release_id)
        self._target = self._releases.analyze_target(config.migrate)
        self._kept_earlier = machine.call(analysis.read_record, analysis.KEPT)
        self._kept: dict[str, set[Key]] = {}
        self._gaps = self._target["gaps"]
        self._plan = MigrationPlan()

    def run(self) -> MigrationPlan:
        plan = self._plan
        if find_extra(self._target, []):
            self._plan_extra_migrations()
        self._add_forward_steps()
        if plan.reversal_problem:
            plan.reversal = None
        else:
            self._check_gaps()
        if self._kept_earlier or any(self._kept.values()):
            plan.kept = {alias: to_json(keys) for alias, keys in self._kept.items() if keys}
        plan.warnings += warn_about_change_tasks(plan.steps, self._target["databases"])
        plan.warnings = list(dict.fromkeys(plan.warnings))
        return plan

    def _plan_extra_migrations(self) -> None:
        catalogs = self._releases.catalogs(self._plan.warnings.append)
        extra = find_extra(self._target, catalogs.values())
        for alias, keys in extra.items():
            self._kept[alias] = keys & to_set(self._kept_earlier.get(alias, []))
        for release_id, known in assign_to_releases(extra, catalogs):
            if any(to_set(known[alias]) - self._kept[alias] for alias in known):
                self._add_report(release_id, self._analyze_extra(release_id, known))
        for alias, unknown in extra.items():
            self._note_unknown(alias, unknown)
            self._check_duplicates(alias)

    def _check_duplicates(self, alias: str) -> None:
        """Protect the columns of extra migrations that were kept, or could not be analyzed."""
        if labels := self._target["creations"][alias]["duplicates"]:
            raise MigrationProblem(
                f"The new migrations add {abbreviate(labels)}, which the database {alias!r} "
                "already has. They would either fail or overwrite the existing values. Restore the "
                "migration files as they were deployed, and delete the files that replaced them. "
                f"For other options, see '{help_command('ref/hosting/rewriting-migrations')}'."
            )

    def _analyze_extra(self, release_id: str, extra: dict[str, Keys]) -> ExtraReport:
        code = self._releases.code[release_id]
        try:
            return self._releases.call(
                code, extra_analysis.analyze, self._target, extra, self._kept_earlier
            )
        except (MigrationProblem, OperationAborted) as error:
            return extra_analysis.failure_report(extra, str(error))

    def _add_report(self, release_id: str, report: ExtraReport) -> None:
        plan = self._plan
        if report["is_recreated"]:
            # Keeping the migrations is no safer. Adding a column again can reset its values.
            raise MigrationProblem(self._describe_losses(report))
        kept = set().union(*self._kept.values())
        plan.tolerated += to_json(to_set(report["tolerated"]) - kept)
        if self._keep_migrations:
            for step in report["steps"]:
                self._kept[step["alias"]] |= to_set(step["records"])
        elif report["steps"]:
            self._add_reversal(release_id, report)

    def _add_reversal(self, release_id: str, report: ExtraReport) -> None:
        plan = self._plan
        closed = [gap for gap in self._gaps if _is_closed_by(report, gap)]
        if report["losses"]:
            raise MigrationProblem(self._describe_losses(report))
        plan.reversal_problem = report["problem"]
        if plan.steps:
            plan.reversal_problem = "No single release has all the migrations to reverse."
        plan.reversal = {"release": release_id, "commands": report["commands"]}
        plan.steps += report["steps"]
        self._gaps = [gap for gap in self._gaps if gap not in closed]

    def _describe_losses(self, report: ExtraReport) -> str:
        message = (
            f"The databases have migrations that this code does not have: {_names(report)}. "
            f"Reversing them would drop data that the code uses: {abbreviate(report['losses'])}. "
            "Restore the migration files as they were deployed, delete the files that replaced "
            "them, and run 'manage.py makemigrations'. If you have renamed an app or moved a "
            "model, undo that first. For other options, see "
            f"'{help_command('ref/hosting/rewriting-migrations')}'."
        )
        if report["is_recreated"] or self._gaps or self._target["steps"]:
            return message
        return f"{message} No column is missing, so you can also add --keep-migrations."

    def _note_unknown(self, alias: str, unknown: set[Key]) -> None:
        latest = latest_of(unknown, self._target, alias) - self._kept[alias]
        if self._keep_migrations:
            self._kept[alias] |= latest
        elif latest:
            self._plan.warnings.append(
                "These migrations are applied, but no release on the machine has their files: "
                f"{format_keys(latest)}. The deploy cannot check whether the code tolerates them. "
                "To silence this warning, deploy once with --keep-migrations."
            )

    def _kept_for(self, item: Step | Gap) -> set[Key]:
        return {key for key in self._kept.get(item["alias"], ()) if key[0] == item["app"]}

    def _add_forward_steps(self) -> None:
        steps = self._target["steps"]
        unused = self._releases.unused_aliases() if steps else set()
        for step in steps:
            if step["alias"] in unused:
                step["hazard"] = None
            elif not step["hazard"]:
                step["hazard"] = self._rebuild_hazard(step)
        self._plan.steps += steps

    def _rebuild_hazard(self, step: Step) -> str | None:
        """Return the hazard of the first migrations that follow an app's kept migrations."""
        kept = self._kept_for(step)
        if not kept:
            return None
        newly_kept = kept - to_set(self._kept_earlier.get(step["alias"], []))
        if newly_kept or latest_of(kept, self._target, step["alias"]):
            return (
                "If the migration rebuilds a table, it drops any columns that were added by "
                f"{format_keys(kept)}."
            )
        return None

    def _check_gaps(self) -> None:
        certain = [gap for gap in self._gaps if gap["is_certain"] and not self._is_accepted(gap)]
        if new := self._new_gaps(certain):
            raise MigrationProblem(describe_gaps(new, "would"))
        if self._gaps:
            self._plan.warnings.append(describe_gaps(self._gaps, "may"))

    def _new_gaps(self, gaps: list[Gap]) -> list[Gap]:
        """Omit the gaps that the site already runs with, which must not block an urgent fix."""
        if not gaps:
            return []
        identify = itemgetter("kind", "alias", "table", "column")
        existing = set(map(identify, self._releases.find_running_gaps(self._target)))
        return [gap for gap in gaps if identify(gap) not in existing]

    def _is_accepted(self, gap: Gap) -> bool:
        return gap["has_migration"] and bool(self._kept_for(gap))


def _is_closed_by(report: ExtraReport, gap: Gap) -> bool:
    """Return whether reversing the report's migrations would remove a gap."""
    if gap["kind"] == "missing":
        return [gap["table"], gap["column"]] in report["restored"].get(gap["alias"], [])
    reversed_apps = {step["app"] for step in report["steps"] if step["alias"] == gap["alias"]}
    return gap["has_migration"] and gap["app"] in reversed_apps


def _names(report: ExtraReport) -> str:
    return format_keys((step["app"], step["name"]) for step in report["steps"])


def find_extra(target: PendingReport, catalogs: Iterable[Catalog]) -> dict[str, set[Key]]:
    """Return the extra migrations of each database that has any.

    Not every unknown row in `django_migrations` is such an extra migration. Squashing leaves rows
    for both the squashed migration and the migrations that it replaces, and the code needs only one
    of the two. Any retained release can supply that relationship, even if the code no longer states
    it.
    """
    squashes = [item for catalog in (target["catalog"], *catalogs) for item in catalog["squashes"]]
    ignored = _with_replaced(target["catalog"]["files"], squashes)
    ignored |= to_set(key for key, _ in squashes)
    return {
        alias: extra
        for alias, database in target["databases"].items()
        if (extra := to_set(database["applied"]) - ignored)
    }


def _with_replaced(files: Keys, squashes: list[tuple[list[str], Keys]]) -> set[Key]:
    keys = to_set(files)
    while True:
        replaced = [to_set(old) for (app, name), old in squashes if (app, name) in keys]
        if all(old <= keys for old in replaced):
            return keys
        keys.update(*replaced)


def assign_to_releases(
    extra: dict[str, set[Key]], catalogs: Mapping[str, Catalog]
) -> Iterator[tuple[str, dict[str, Keys]]]:
    """Yield releases with the extra migrations for each to analyze, and remove those from `extra`.

    The release that has the most of them comes first. Usually, it has all of them.
    """

    def rank(name: str) -> tuple[int, int]:
        keys = [key for keys in _known_to(catalogs[name], extra).values() for key in keys]
        return len(keys), len(to_set(keys) & to_set(catalogs[name]["files"]))

    for _ in catalogs:
        name = max(catalogs, key=rank)
        known = _known_to(catalogs[name], extra)
        if not known:
            return
        for alias, keys in known.items():
            extra[alias] -= to_set(keys)
        yield name, known


def _known_to(catalog: Catalog, extra: Mapping[str, set[Key]]) -> dict[str, Keys]:
    known = _with_replaced(catalog["files"], catalog["squashes"])
    return {
        alias: to_json(keys & known)
        for alias, keys in extra.items()
        if alias in catalog["aliases"] and keys & known
    }


def latest_of(unknown: set[Key], target: PendingReport, alias: str) -> set[Key]:
    """Return the unknown migrations that were applied after all that the code has for their app.

    The others were most likely deleted on purpose, with their app or after they were squashed.
    """
    files = to_set(target["catalog"]["files"])
    apps = {app for app, _ in files}
    latest = set()
    for app, name in reversed(target["databases"][alias]["applied"]):
        if (app, name) in files:
            apps.discard(app)
        elif app in apps and (app, name) in unknown:
            latest.add((app, name))
    return latest


def describe_gaps(gaps: list[Gap], verb: str) -> str:
    """Return a message about the gaps. `verb` is "would" or "may"."""
    sentences = [
        template.format(labels=labels, verb=verb)
        for kind, template in _PROBLEMS.items()
        if (labels := abbreviate(gap["label"] for gap in gaps if gap["kind"] == kind))
    ]
    return " ".join([*sentences, _advice(gaps)])


def _advice(gaps: list[Gap]) -> str:
    if apps := sorted({gap["app"] for gap in gaps if not gap["has_migration"]}):
        return (
            f"Run 'manage.py makemigrations {' '.join(apps)}', and add the migration files to Git."
        )
    if any(gap["is_separated"] for gap in gaps):
        return (
            "A new migration changes the models and the tables separately, for example with "
            "SeparateDatabaseAndState. Make the same change to both. To keep the column of a "
            "removed field, precede the removal with an AlterField that adds a db_default or "
            "null=True."
        )
    return (
        "The database does not match the code's applied migrations. If you have edited or deleted "
        "a migration after deploying it, restore its file, and then run 'manage.py "
        "makemigrations'. Otherwise, correct the table in a migration with RunSQL."
    )
