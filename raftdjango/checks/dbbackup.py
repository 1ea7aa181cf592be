"""Checks that django-dbbackup is not taken to save more than `default`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import register
from django.db import DEFAULT_DB_ALIAS

from raftdjango.checks.messages import warning
from raftdjango.conf import ENGINE, replicated_aliases

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register("raftdjango")
def check_dbbackup(**kwargs: Any) -> list[CheckMessage]:
    """For an engine that it does not know, dbbackup calls `dumpdata` without a database (W031)."""
    mapped = getattr(settings, "DBBACKUP_CONNECTOR_MAPPING", {})
    if not apps.is_installed("dbbackup") or ENGINE in mapped:
        return []
    connectors = getattr(settings, "DBBACKUP_CONNECTORS", {})
    unsaved = [
        alias
        for alias in getattr(settings, "DBBACKUP_DATABASES", settings.DATABASES)
        if alias in replicated_aliases()
        and alias != DEFAULT_DB_ALIAS
        and "CONNECTOR" not in connectors.get(alias, {})
    ]
    if not unsaved:
        return []
    return [
        warning(
            "W031",
            f"django-dbbackup does not save {', '.join(unsaved)}: each file that it writes for "
            "them is a dump of 'default'.",
            'Set DBBACKUP_DATABASES = ["default"], and save the whole site with: manage.py raftctl '
            "backup FOLDER --all",
        )
    ]
