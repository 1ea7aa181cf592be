"""System checks for libraries that use the cache, and that need other settings on a cluster."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.conf import settings
from django.core.checks import Tags, register

from raftdjango.checks.caches import BACKEND
from raftdjango.checks.messages import warning
from raftdjango.checks.urlconf import all_views
from raftdjango.conf import replicated_aliases
from raftdjango.settings.features import FILLING_APPS

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.core.checks import CheckMessage

_FAILS_IN_OUTAGE = (
    "Pages that use the app {app!r} will fail while the cluster has no majority, because the app "
    "fills its cache with add()."
)
_CACHES_OLD_ROWS = "The app {app!r} can cache outdated rows on a machine that is behind."


def _replicated_caches() -> dict[str, Any]:
    caches: dict[str, Any] = settings.CACHES
    return {alias: config for alias, config in caches.items() if config.get("BACKEND") == BACKEND}


@register(Tags.urls)
def check_throttles(**kwargs: Any) -> list[CheckMessage]:
    """Report REST framework throttles that would miss concurrent requests (W064)."""
    names: set[str] = set()
    if _replicated_caches():
        with suppress(Exception):  # Django's own checks report a broken URLconf.
            for throttle in filter(_is_inexact, _throttle_classes()):
                names.add(f"{throttle.__module__}.{throttle.__qualname__}")
    return [
        warning(
            "W064",
            f"The throttle {name} lets concurrent requests exceed its limit many times over with "
            "ReplicatedCache.",
            "Replace 'rest_framework.throttling' with 'raftdjango.cache.throttling' in your "
            "settings and imports. That module has exact versions of AnonRateThrottle, "
            "UserRateThrottle, ScopedRateThrottle and SimpleRateThrottle.",
        )
        for name in sorted(names)
    ]


def _throttle_classes() -> Iterator[Any]:
    for view in all_views():
        default = getattr(getattr(view, "cls", None), "throttle_classes", ())
        classes = getattr(view, "initkwargs", {}).get("throttle_classes", default)
        if isinstance(classes, list | tuple):
            yield from classes


def _is_inexact(throttle: Any) -> bool:
    # Don't import REST framework into a project that doesn't use it.
    stock = sys.modules.get("rest_framework.throttling")
    exact = sys.modules.get("raftdjango.cache.throttling")
    bases = getattr(throttle, "__mro__", ())
    if stock is None or stock.SimpleRateThrottle not in bases:
        return False
    is_exact = exact is not None and exact.SimpleRateThrottle in bases
    return not is_exact and hasattr(throttle.cache, "_update_atomically")


@register(Tags.caches, deploy=True)
def check_filling_apps(**kwargs: Any) -> list[CheckMessage]:
    """Report apps that need a cache with the `FILL_ONLY` option (W065)."""
    messages = []
    for app, (setting, default) in FILLING_APPS.items():
        config = _replicated_caches().get(str(getattr(settings, setting, default)))
        if config is None or not apps.is_installed(app):
            continue
        options = config.get("OPTIONS", {})
        if isinstance(options, dict) and not options.get("FILL_ONLY"):
            message = _CACHES_OLD_ROWS if app == "cachalot" else _FAILS_IN_OUTAGE
            messages.append(
                warning(
                    "W065",
                    message.format(app=app),
                    "If the app uses the default cache, pass cache=True to configure(). Otherwise, "
                    "add a copy of that cache to CACHES with OPTIONS['FILL_ONLY'] = True, and set "
                    f"{setting} to the alias of the copy.",
                )
            )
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
        warning(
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
