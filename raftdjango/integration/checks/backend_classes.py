"""Identify the backends that settings name, including a project's subclasses of them."""

from __future__ import annotations

from typing import Any

from django.conf import settings
from django.utils.module_loading import import_string


def entries(setting: str) -> dict[str, dict[str, Any]]:
    """Return the well-formed entries of a setting such as `CACHES`, keyed by alias."""
    value = getattr(settings, setting, None)
    if not isinstance(value, dict):
        return {}
    return {alias: config for alias, config in value.items() if isinstance(config, dict)}


def class_paths(backend: object) -> list[str]:
    """Return the dotted path of a backend, and the paths of its base classes."""
    path = str(backend).replace(":", ".")  # Celery also accepts "module:Class".
    try:
        bases = (backend if isinstance(backend, type) else import_string(path)).__mro__
    except Exception:  # The backend's framework reports the error when the backend is used.
        return [path]
    return [path, *(f"{base.__module__}.{base.__name__}" for base in bases)]


def extends(backend: object, *prefixes: str) -> bool:
    """Return whether the path of a backend, or of any of its bases, starts with a prefix."""
    return any(path.startswith(prefixes) for path in class_paths(backend))
