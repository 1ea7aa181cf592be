"""Warns those who deploy by hand about pending migrations that would break the running code."""

from __future__ import annotations

import os
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from django.core.checks import register

from raftdjango.conf import DEPLOYING_VARIABLE, replicated_aliases
from raftdjango.integration.checks.messages import warning
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register("raftdjango", deploy=True)
def check_pending_migrations(**kwargs: Any) -> list[CheckMessage]:
    """Warn about each pending migration that older code does not tolerate (W037)."""
    if os.environ.get(DEPLOYING_VARIABLE):
        return []
    try:
        hazards = find_hazards()
    except Exception:
        # Other checks report unusable settings and files, and `migrate` reports broken migrations.
        return []
    return [
        warning(
            "W037",
            f"The pending migration {name} may break the code that is running. {hazard}",
            "Stop the web servers and workers on all machines, but not the raftnodes. Then "
            f"{instruction('manage', 'migrate')}, and start the new code. On servers, a deploy "
            "does this for you. To avoid the pause, see "
            f"'{help_command('ref/sql/migrations-that-running-code-tolerates')}'.",
        )
        for name, hazard in hazards.items()
    ]


def find_hazards() -> dict[str, str]:
    """Return how each pending migration may break older code, by the migration's name."""
    # Every process imports the checks, but few need Django's migration framework.
    from raftdjango.integration.migration_analysis.databases import migrated_aliases, read_states
    from raftdjango.integration.migration_analysis.history import load_files
    from raftdjango.integration.migration_analysis.pending import Pending
    from raftdjango.integration.migration_analysis.reports import to_set

    pending_after = cache(partial(Pending, load_files()))
    hazards = {}
    # Only local files are read, because a database server may be unreachable.
    for alias, state in read_states(migrated_aliases(replicated_aliases()), tables=()).items():
        for step in pending_after(frozenset(to_set(state["applied"]))).steps(alias):
            if step["hazard"]:
                hazards[f"{step['app']}.{step['name']}"] = step["hazard"]
    return hazards
