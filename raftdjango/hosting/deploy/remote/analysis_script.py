"""A script that calls a function of `raftdjango.migration_analysis` in a release's own Python.

The release may have an older version of that package, or none. The request on standard input
therefore includes the source code of the version that runs the deploy.
"""

from __future__ import annotations

import gc
import json
import runpy
import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any

PACKAGE = "raftdjango.migration_analysis"


class _Importer(MetaPathFinder, Loader):
    """Imports the package from the given source code, which is indexed by module name."""

    def __init__(self, sources: dict[str, str]) -> None:
        self._sources = sources

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=name == PACKAGE) if name in self._sources else None

    def exec_module(self, module: Any) -> None:
        code = compile(self._sources[module.__name__], module.__name__, "exec")
        exec(code, vars(module))  # noqa: S102


def _replace_package(sources: dict[str, str]) -> None:
    for name in sources:
        sys.modules.pop(name, None)
    sys.meta_path.insert(0, _Importer(sources))


def _respond(request: dict[str, Any]) -> None:
    import django

    django.setup()
    _replace_package(request["sources"])
    function = getattr(import_module(request["module"]), request["function"])
    try:
        response = {"result": function(*request["args"])}
    except import_module(f"{PACKAGE}.reports").MigrationProblem as problem:
        response = {"problem": str(problem)}
    sys.stdout.write(f"\n{request['prefix']}{json.dumps(response)}\n")
    gc.freeze()  # This makes the exit much faster.
    sys.exit()


def main() -> None:
    """Run manage.py, which may extend `sys.path` or load variables, up to its call of Django."""
    from django.core.management import ManagementUtility

    request = json.load(sys.stdin)
    ManagementUtility.execute = lambda _self: _respond(request)  # type: ignore[method-assign,assignment]
    # Some projects skip the queries in their `ready()` methods if the command is `migrate`.
    sys.argv = ["manage.py", "migrate", "--plan"]
    runpy.run_path(str(Path("manage.py").absolute()), run_name="__main__")


if __name__ == "__main__":
    main()
