"""Checks that this Django has the internals that `patches/table.py` lists."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import django
from django.core.checks import Tags, register

from raftdjango.checks.messages import error, warning
from raftdjango.patches.table import FEATURES, NEWEST_TESTED

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register(Tags.compatibility)
def check_django(**kwargs: Any) -> list[CheckMessage]:
    """Name each feature that is lost (E091, W091), and a Django that is not tested (W092)."""
    major, minor = NEWEST_TESTED
    hint = f'Upgrade raftdjango, or install a Django that it is tested with: pip install "django~={major}.{minor}.0"'
    found = []
    for feature in FEATURES:
        if feature.is_needed() and (missing := feature.missing()):
            names = ", ".join(
                f"django.{name}".replace(":", ".").replace("#", "'s ") for name in missing
            )
            lost = f"raftdjango cannot {feature.title}, since this Django lacks {names}."
            found.append(
                error("E091", f"{lost} The project could read or store wrong data.", hint)
                if feature.guards_data
                else warning("W091", lost, hint)
            )
    if django.VERSION[:2] > NEWEST_TESTED:
        series = ".".join(map(str, django.VERSION[:2]))
        untested = f"Django {series} is newer than those that this raftdjango is tested with."
        found.append(warning("W092", untested, hint))
    return found
