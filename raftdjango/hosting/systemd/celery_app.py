"""Find the Celery app of the project that this process has loaded."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any


def find_celery_app(package: str, directory: Path) -> str:
    """Return the value for `celery -A`, or an empty string unless there is exactly one app.

    `package` is the package that contains the settings, and `directory` contains manage.py.
    """
    # Celery finds PACKAGE/celery.py by itself, even if the project never imports that module.
    for path in getattr(sys.modules.get(package), "__path__", ()):
        if Path(path, "celery.py").exists():
            return package
    names = _loaded_apps(package, directory)
    return names[0] if len(names) == 1 else ""


def _loaded_apps(package: str, directory: Path) -> list[str]:
    """Return one name of the form MODULE:ATTRIBUTE for each app in the project's modules."""
    if "celery" not in sys.modules:
        return []
    from celery import Celery

    names: dict[int, str] = {}
    # A module moves to the end of `sys.modules` when its import completes. So the module that
    # defines an app precedes those that import it, which may need Django to be set up.
    for module_name, module in list(sys.modules.items()):
        attributes = dict(getattr(module, "__dict__", {}))
        if module_name.partition(".")[0] == package or _is_inside(attributes, directory):
            for name, value in attributes.items():
                # Unlike `isinstance()`, this does not evaluate lazy objects such as `current_app`.
                if issubclass(type(value), Celery):
                    names.setdefault(id(value), f"{module_name}:{name}")
    return list(names.values())


def _is_inside(module_attributes: dict[str, Any], directory: Path) -> bool:
    file = Path(module_attributes.get("__file__") or "")
    return file.is_relative_to(directory) and "site-packages" not in file.parts
