"""System checks for the Django internals in `patches/table.py`, and for packages' versions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import django
from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.conf import SERVER_CHECKS
from raftdjango.integration.checks.channel_layers import BACKEND
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.integration.patches.table import FEATURES, NEWEST_TESTED

if TYPE_CHECKING:
    from collections.abc import Iterator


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


@register(Tags.compatibility, deploy=True)
def check_package_versions(**kwargs: Any) -> list[CheckMessage]:
    """Warn about packages that are older than raftdjango supports (W093).

    The web server is checked when its unit is generated, because the site may run its own server.
    """
    # Every process imports the checks, but few run this one, so it imports its own dependencies.
    from raftdjango.settings import minimums

    pins = {name: minimums.installed_pin(name) for name in _used_packages()}
    return [
        warning("W093", minimums.describe(name, pin), minimums.advice(name))
        for name, pin in pins.items()
        if minimums.is_unsupported(name, pin)
    ]


def _used_packages() -> Iterator[str]:
    if apps.is_installed("raftdjango.celery"):
        yield "celery"
        for app in filter(apps.is_installed, ("django_celery_beat", "django_celery_results")):
            yield app.replace("_", "-")
    if BACKEND in _backends("CHANNEL_LAYERS").values():
        yield "channels"
    options = LenientSettings().valid
    for alias, backend in _backends("STORAGES").items():
        is_for_backups = alias in (options.get("ARCHIVE"), options.get("BACKUPS"))
        if is_for_backups and backend.startswith("storages."):
            yield "django-storages"


def _backends(setting: str) -> dict[str, str]:
    entries = getattr(settings, setting, None)
    if not isinstance(entries, dict):
        return {}
    return {
        alias: str(entry.get("BACKEND"))
        for alias, entry in entries.items()
        if isinstance(entry, dict)
    }
