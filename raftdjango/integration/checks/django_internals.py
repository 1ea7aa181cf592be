"""System checks for the Django internals that are listed in `patches/table.py`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import django
from django.core.checks import Tags

from raftdjango.conf import SERVER_CHECKS
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.patches.table import FEATURES, NEWEST_TESTED

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register_by_level(Tags.compatibility, SERVER_CHECKS)
def check_django(**kwargs: Any) -> list[CheckMessage]:
    """Report missing Django internals (E091, W091) and untested Django versions (W092)."""
    major, minor = NEWEST_TESTED
    hint = (
        "Upgrade raftdjango, or install a supported version of Django with: "
        f'pip install "django~={major}.{minor}.0"'
    )
    messages = []
    for feature in FEATURES:
        if feature.is_needed() and (missing_names := feature.missing_names()):
            names = ", ".join(
                f"django.{name}".replace(":", ".").replace("#", "'s ") for name in missing_names
            )
            message = (
                f"raftdjango cannot {feature.title} because the installed version of Django does "
                f"not provide {names}."
            )
            if feature.protects_data:
                message += " As a result, the project could read or store incorrect data."
                messages.append(error("E091", message, hint))
            else:
                messages.append(warning("W091", message, hint))
    if django.VERSION[:2] > NEWEST_TESTED:
        version = ".".join(map(str, django.VERSION[:2]))
        message = f"This release of raftdjango has not been tested with Django {version}."
        messages.append(warning("W092", message, hint))
    return messages
