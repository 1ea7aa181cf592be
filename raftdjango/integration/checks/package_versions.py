"""A system check for the versions of the optional packages that raftdjango uses in this project.

The web server is checked when its unit is generated, because the site may run its own server.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Tags, register

from raftdjango.integration.checks.channel_layers import BACKEND
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.integration.checks.messages import warning

if TYPE_CHECKING:
    from collections.abc import Iterator


@register(Tags.compatibility, deploy=True)
def check_package_versions(**kwargs: Any) -> list[CheckMessage]:
    """Warn about packages that are older than raftdjango supports (W093)."""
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
