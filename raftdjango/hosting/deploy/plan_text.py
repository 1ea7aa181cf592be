"""List the steps of a migration plan, briefly even if there are many migrations or shards."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django.db import DEFAULT_DB_ALIAS

from raftdjango.migration_analysis.reports import abbreviate

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.migration_analysis.reports import Step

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
