"""A deployment check for values from development that `configure_production()` cannot replace."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import CheckMessage, Tags, register
from django.urls import get_resolver

from raftdjango.integration.checks.messages import error, warning
from raftdjango.settings.deploy import deploy_settings

if TYPE_CHECKING:
    from raftdjango.settings.leftovers.findings import Finding


@register(Tags.security, deploy=True)
def check_development_values(**kwargs: Any) -> list[CheckMessage]:
    """Report a development key and other leftovers in production (E043-E045, W050)."""
    module = getattr(settings, "SETTINGS_MODULE", None)
    if not module or not deploy_settings().is_set:
        return []
    from raftdjango.settings.leftovers.search import find_leftovers

    with suppress(Exception):  # Django's own checks report a broken URLconf.
        _ = get_resolver().url_patterns  # Import the views, because only imported code is searched.
    return [_message(finding) for finding in find_leftovers(module)]


def _message(finding: Finding) -> CheckMessage:
    match finding.kind:
        case "old key":
            return error("E043", finding.message, finding.advice)
        case "written key":
            return error("E044", finding.message, finding.advice)
        case "debug":
            return error("E045", finding.message, finding.advice)
    return warning("W050", finding.message, finding.advice)
