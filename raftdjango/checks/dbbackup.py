"""System check for replicated databases that django-dbbackup would not back up."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import register
from django.db import DEFAULT_DB_ALIAS

from raftdjango.checks.messages import warning
from raftdjango.conf import ENGINE, replicated_aliases
from raftdjango.wire.advice import MANAGE

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register("raftdjango")
def check_dbbackup(**kwargs: Any) -> list[CheckMessage]:
    """Warn if django-dbbackup would dump `default` instead of a replicated database (W031).

    For engines that it does not recognize, django-dbbackup calls `dumpdata` without specifying a
    database.
    """
    connector_mapping = getattr(settings, "DBBACKUP_CONNECTOR_MAPPING", {})
    if not apps.is_installed("dbbackup") or ENGINE in connector_mapping:
        return []
    connectors = getattr(settings, "DBBACKUP_CONNECTORS", {})
    skipped_aliases = [
        alias
        for alias in getattr(settings, "DBBACKUP_DATABASES", settings.DATABASES)
        if alias in replicated_aliases()
        and alias != DEFAULT_DB_ALIAS
        and "CONNECTOR" not in connectors.get(alias, {})
    ]
    if not skipped_aliases:
        return []
    return [
        warning(
            "W031",
            "django-dbbackup cannot back up the following databases and would dump the 'default' "
            f"database instead: {', '.join(skipped_aliases)}.",
            'Set DBBACKUP_DATABASES = ["default"], and back up all databases with '
            f"'{MANAGE} raftctl backup DIRECTORY --all'.",
        )
    ]
