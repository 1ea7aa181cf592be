"""Edit the variables of a settings module."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from django.conf import global_settings

if TYPE_CHECKING:
    from collections.abc import Collection

Namespace = dict[str, Any]
"""The `globals()` of a settings module."""

CLUSTER_MIDDLEWARE = (
    "raftdjango.middleware.HealthCheckMiddleware",
    "raftdjango.middleware.ReadYourWritesMiddleware",
    "raftdjango.middleware.ClusterErrorMiddleware",
)
BEFORE_FILE_SERVERS = (
    *CLUSTER_MIDDLEWARE[:2],
    "django.middleware.security.SecurityMiddleware",
    "corsheaders.middleware.CorsMiddleware",
)
"""The middleware whose redirects and headers must also apply to static files and uploads."""


def editable(settings: Namespace, name: str) -> dict[str, Any]:
    """Replace a dictionary setting, or Django's default, with a copy, and return the copy.

    After `from .base import *`, the original is shared with the module that defined it.
    """
    copy: dict[str, Any] = _copy_dictionaries(
        settings.get(name) or getattr(global_settings, name, {})
    )
    settings[name] = copy
    return copy


def _copy_dictionaries(value: Any) -> Any:
    # `deepcopy()` would fail on values such as the streams in `LOGGING`.
    if isinstance(value, Mapping):
        return {key: _copy_dictionaries(item) for key, item in value.items()}
    return value


def has_app(settings: Namespace, name: str) -> bool:
    """Return whether `INSTALLED_APPS` lists an app, by its name or by its `AppConfig` class."""
    return any(
        entry == name or entry.startswith(f"{name}.apps.") for entry in settings["INSTALLED_APPS"]
    )


def add_apps(settings: Namespace, *names: str) -> None:
    """Append the apps that are not installed yet."""
    missing = [name for name in names if not has_app(settings, name)]
    _set_sequence(settings, "INSTALLED_APPS", [*settings["INSTALLED_APPS"], *missing])


def add_middleware(settings: Namespace, path: str, *, after: Collection[str]) -> None:
    """Insert a middleware as early as `after` allows, unless the project already lists it."""
    paths = list(settings.get("MIDDLEWARE") or ())
    if path not in paths:
        positions = [index + 1 for index, other in enumerate(paths) if other in after]
        paths.insert(max(positions, default=0), path)
        _set_sequence(settings, "MIDDLEWARE", paths)


def add_cluster_middleware(settings: Namespace) -> None:
    """Add the middleware that every site needs, in the order of `CLUSTER_MIDDLEWARE`."""
    for index, path in enumerate(CLUSTER_MIDDLEWARE):
        add_middleware(settings, path, after=CLUSTER_MIDDLEWARE[:index])


def _set_sequence(settings: Namespace, name: str, items: list[str]) -> None:
    # Later lines may concatenate the setting with another value of its original type.
    settings[name] = tuple(items) if isinstance(settings.get(name), tuple) else items
