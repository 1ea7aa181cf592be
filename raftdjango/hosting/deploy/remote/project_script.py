"""The script that `project_process.py` runs in a release's own Python.

Each line of input is a request to run a management command, or to call a function. The release may
have any version of raftdjango, so a request for a function includes the function's source code.
"""

from __future__ import annotations

import gc
import json
import os
import runpy
import sys
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any, NoReturn


class _Importer(MetaPathFinder, Loader):
    """Imports modules from the given source code, which is indexed by module name."""

    def __init__(self, sources: dict[str, str]) -> None:
        self._sources = sources

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        is_package = any(other.startswith(f"{name}.") for other in self._sources)
        return ModuleSpec(name, self, is_package=is_package) if name in self._sources else None

    def exec_module(self, module: Any) -> None:
        code = compile(self._sources[module.__name__], module.__name__, "exec")
        exec(code, vars(module))  # noqa: S102


def _call(request: dict[str, Any]) -> dict[str, Any]:
    if request.get("needs_apps"):
        import_module("django").setup()
    sys.meta_path.insert(0, _Importer(request["sources"]))
    try:
        function = getattr(import_module(request["module"]), request["function"])
        return {"result": function(*request["args"])}
    except Exception as error:
        if type(error).__name__ != request.get("expected_error"):
            raise
        return {"problem": str(error)}


def main() -> None:
    """Run manage.py, which may extend `sys.path` or load variables, up to its call of Django."""
    ready_line, *arguments = sys.argv[1:]
    # The project may redirect standard output, and must not be able to read the requests.
    requests, output = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    from django.core.management import ManagementUtility

    execute = ManagementUtility.execute

    def serve(*_: object) -> NoReturn:
        ManagementUtility.execute = execute  # type: ignore[method-assign]
        print(ready_line, end="", file=output, flush=True)
        for request in map(json.loads, requests):
            if "command" in request:
                ManagementUtility([sys.argv[0], *request["command"]]).execute()
                sys.stdout.flush()
            else:
                print(f"\n{json.dumps(_call(request))}", file=output)
            print(ready_line, end="", file=output, flush=True)
        gc.freeze()  # This makes the exit much faster.
        sys.exit()

    ManagementUtility.execute = serve  # type: ignore[method-assign,assignment]
    script = Path("manage.py").absolute()
    sys.argv = [script.name, *arguments]
    sys.path[0] = str(script.parent)
    if script.exists():
        runpy.run_path(str(script), run_name="__main__")
    serve()


if __name__ == "__main__":
    main()
