"""Start a project that uses every feature, after renaming some of Django's internals.

`python -m tests.raftdjango.integration.patches.without_names NAME...` prints the checks' messages about Django as JSON.
"""

from __future__ import annotations

import json
import sys
from importlib.machinery import SourceFileLoader
from types import CodeType
from typing import Any


def rename(names: set[str]) -> None:
    """Rename these identifiers in every Django module that is imported from now on."""

    def renamed(value: Any) -> Any:
        if isinstance(value, CodeType):
            return value.replace(
                co_names=renamed(value.co_names), co_consts=renamed(value.co_consts)
            )
        if isinstance(value, tuple):
            return tuple(map(renamed, value))
        return f"{value}_renamed" if isinstance(value, str) and value in names else value

    def get_code(loader: Any, module: str) -> Any:
        code = original(loader, module)
        return renamed(code) if module.startswith("django.") else code

    original = SourceFileLoader.get_code
    SourceFileLoader.get_code = get_code  # type: ignore[assignment,method-assign]


def main(names: list[str]) -> None:
    rename(set(names))
    import django
    from django.conf import settings

    from tests import settings as usual

    project = {key: value for key, value in vars(usual).items() if key.isupper()}
    project["INSTALLED_APPS"] = [
        *(app for app in usual.INSTALLED_APPS if app.startswith(("django.", "rest_"))),
        *("raftdjango", "raftdjango.shards"),
    ]
    project["MIDDLEWARE"] = [*usual.MIDDLEWARE, "raftdjango.middleware.RetryMiddleware"]
    cache = {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cache"}
    settings.configure(**project, CACHES={"default": cache})
    django.setup()
    from raftdjango.integration.checks.django_internals import check_django
    from raftdjango.testing import runs

    runs.scratch = object()  # One feature is needed only during a test run.
    sys.stdout.write(json.dumps([[message.id, message.msg] for message in check_django()]))


if __name__ == "__main__":
    main(sys.argv[1:])
