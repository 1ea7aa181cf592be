"""System checks for each `ReplicatedCache`, and for the libraries that use it."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import Tags, register
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import replicated_aliases
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.checks.registration import register_by_level
from raftdjango.settings.features import FILLING_APPS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

BACKEND = "raftdjango.cache.ReplicatedCache"

_FAILS_IN_OUTAGE = (
    "Pages that use the app {app!r} will fail while the cluster has no majority, because the app "
    "fills its cache with add()."
)
_CACHES_OLD_ROWS = "The app {app!r} can cache outdated rows on a machine that is behind."


@register(Tags.caches)
def check_caches(**kwargs: Any) -> list[CheckMessage]:
    """Report caches with an invalid `LOCATION` (E037) or invalid `OPTIONS` (E038)."""
    caches: dict[str, Any] = settings.CACHES
    return [
        message
        for alias, config in caches.items()
        if config.get("BACKEND") == BACKEND
        for message in _check_cache(alias, config)
    ]


def _check_cache(alias: str, config: dict[str, Any]) -> Iterator[CheckMessage]:
    from raftdjango.cache.options import parse_location, parse_options

    try:
        parse_location(config.get("LOCATION"))
    except ImproperlyConfigured as problem:
        yield error("E037", f"CACHES[{alias!r}] has an invalid LOCATION.", str(problem))
    try:
        parse_options(config.get("OPTIONS", {}))
    except ImproperlyConfigured as problem:
        yield error("E038", f"CACHES[{alias!r}] has invalid OPTIONS.", str(problem))


def _replicated_caches() -> dict[str, Any]:
    caches: dict[str, Any] = settings.CACHES
    return {alias: config for alias, config in caches.items() if config.get("BACKEND") == BACKEND}


@register_by_level(Tags.caches)
def check_filling_apps(**kwargs: Any) -> list[CheckMessage]:
    """Report apps that need a cache with the `FILL_ONLY` option (W065)."""
    messages = []
    for app, (setting, default) in FILLING_APPS.items():
        config = _replicated_caches().get(str(getattr(settings, setting, default)))
        if config is None or not apps.is_installed(app):
            continue
        options = config.get("OPTIONS", {})
        if not isinstance(options, dict) or options.get("FILL_ONLY"):
            continue
        hint = (
            "If the app uses the default cache, pass cache=True to configure(). Otherwise, add a "
            f"copy of that cache to CACHES with OPTIONS['FILL_ONLY'] = True, and set {setting} to "
            "the alias of the copy."
        )
        if app == "cachalot":
            messages.append(error("W065", _CACHES_OLD_ROWS.format(app=app), hint))
        else:
            messages.append(warning("W065", _FAILS_IN_OUTAGE.format(app=app), hint))
    return messages


@register(Tags.caches)
def check_cachalot(**kwargs: Any) -> list[CheckMessage]:
    """Report that django-cachalot caches the tables of locks or task queues (W066)."""
    labels: list[str] = []
    if apps.is_installed("cachalot"):
        with suppress(Exception):  # The library's own checks report invalid settings.
            labels = _own_apps_that_cachalot_caches()
    if not labels:
        return []
    return [
        error(
            "W066",
            "django-cachalot caches raftdjango's own tables, so locks and task queues may act on "
            "outdated rows.",
            f"Add {', '.join(map(repr, labels))} to CACHALOT_UNCACHABLE_APPS.",
        )
    ]


def _own_apps_that_cachalot_caches() -> list[str]:
    from cachalot.settings import cachalot_settings
    from cachalot.utils import is_cachable

    if set(replicated_aliases()).isdisjoint(cachalot_settings.CACHALOT_DATABASES):
        return []
    return [
        config.label
        for config in apps.get_app_configs()
        if config.name.partition(".")[0] == "raftdjango"
        and any(is_cachable(model._meta.db_table) for model in config.get_models())
    ]
