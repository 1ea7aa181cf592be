"""List the steps of a migration plan, briefly even if there are many migrations or shards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS

from raftdjango.integration.migration_analysis.reports import abbreviate

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftdjango.integration.migration_analysis.reports import DatabaseState, Step

MIGRATIONS_MAX = 10


def describe_steps(steps: list[Step]) -> list[str]:
    """Return the lines that describe the steps. The list of dropped data is never cut short."""
    lines: list[str] = []
    for verb, is_backward in (("reverse", True), ("apply", False)):
        selected = [step for step in steps if step["is_backward"] == is_backward]
        if selected:
            lines.append(_heading(verb, selected))
            lines += _list_migrations(selected)
        if drops := dict.fromkeys(label for step in selected for label in step["drops"]):
            lines.append(f"This drops the data in {', '.join(drops)}.")
    return lines


def warn_about_change_tasks(steps: list[Step], databases: Mapping[str, DatabaseState]) -> list[str]:
    """Return a warning if a data migration may send an `@on_change` task for each row."""
    names = []
    subscriptions = []
    for step in steps:
        tasks = databases[step["alias"]].get("change_tasks")
        if tasks and step.get("runs_code"):
            names.append(f"{step['app']}.{step['name']}")
            subscriptions += [f"{table} ({task})" for table, task in tasks]
    if not names:
        return []
    return [
        f"These migrations run their own code: {abbreviate(names)}. Each row that they change in "
        f"these tables will send an @on_change task: {', '.join(dict.fromkeys(subscriptions))}. "
        "Make sure that the tasks do no harm, for example by emailing every customer."
    ]


def _heading(verb: str, steps: list[Step]) -> str:
    aliases = abbreviate(step["alias"] for step in steps)
    if aliases == DEFAULT_DB_ALIAS:
        return f"Migrations to {verb}:"
    return f"Migrations to {verb} (databases: {aliases}):"


def _list_migrations(steps: list[Step]) -> Iterator[str]:
    hazards: dict[str, str | None] = {}
    for step in steps:
        name = f"{step['app']}.{step['name']}"
        hazards[name] = hazards.get(name) or step["hazard"]
    shown = sorted(hazards, key=lambda name: not hazards[name])[:MIGRATIONS_MAX]
    for name, hazard in hazards.items():
        if name in shown:
            yield f"  {name}: {hazard}" if hazard else f"  {name}"
    if len(hazards) > len(shown):
        yield f"  ... and {len(hazards) - len(shown)} more"
