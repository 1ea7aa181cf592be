"""Keeps `migrate` from starting an empty site in place of a database that was never imported.

`init` imports only the data on one computer, but colleagues and existing servers may load the same
settings. Without this check, their next `migrate` would succeed and the site would appear empty.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import Tags, register

from raftdjango.backends.node_client.local_database import has_project_tables
from raftdjango.conf import REPLACES, database_path
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error
from raftdjango.testing.creation import has_test_databases
from raftdjango.utils.advice import instruction
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    from collections.abc import Sequence

    from django.core.checks import CheckMessage


@register(Tags.database)
def check_replaced_database(
    databases: Sequence[str] | None = None, **kwargs: Any
) -> list[CheckMessage]:
    """Report an empty file that replaces a database of another engine (E034)."""
    # Settings that list the nodes were written for a cluster, which is meant to start empty.
    if LenientSettings().raw.get("NODES") or has_test_databases():
        return []
    return [
        error(
            "E034",
            f"configure() replaces a database that uses {engine} with {database_path(alias)}, but "
            "no data has been imported into that file.",
            "To keep the data, restore the previous settings and see "
            f"'{help_command('guides/from-postgresql')}'. To start with an empty database, "
            f"{instruction('manage', 'migrate', '--skip-checks')} once.",
        )
        for alias in databases or ()
        if (engine := settings.DATABASES.get(alias, {}).get(REPLACES))
        and not has_project_tables(database_path(alias))
    ]
