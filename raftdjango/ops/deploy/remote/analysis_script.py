"""A script that calls a function of `raftdjango.migration_analysis` in a release's own Python.

The release may have an older version of that package, or none. The request on standard input
therefore includes the source code of the version that runs the deploy.
"""

from __future__ import annotations

import json
import os
import runpy
import sys
import zipfile
from importlib import import_module
from pathlib import Path
from typing import Any

PACKAGE = "raftdjango.migration_analysis"


def _replace_package(sources: dict[str, str]) -> None:
    path = f"/proc/self/fd/{os.memfd_create(PACKAGE)}"
    with zipfile.ZipFile(path, "w") as archive:
        for name, source in sources.items():
            archive.writestr(f"migration_analysis/{name}", source)
    for name in [name for name in sys.modules if name.startswith(PACKAGE)]:
        del sys.modules[name]
    import_module("raftdjango").__path__.insert(0, path)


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
