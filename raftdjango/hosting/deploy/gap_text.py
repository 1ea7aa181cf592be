"""Describe the differences between the models and the tables, and how to remove them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.integration.migration_analysis.reports import abbreviate

if TYPE_CHECKING:
    from raftdjango.integration.migration_analysis.reports import Gap

_PROBLEMS = {
    "missing": "The code needs {labels}, which {verb} be missing after the deploy.",
    "null": "The code allows NULL in {labels}, which the database {verb} reject after the deploy.",
    "omitted": "The code has no value for {labels}, which the database {verb} still require in "
    "every new row.",
}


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
