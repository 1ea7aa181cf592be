"""Generate the protobuf modules: `python -m tests.support.protobuf [--check]`.

A generated module needs a protobuf package that is at least as new as its compiler. `make proto`
therefore uses the compiler of the oldest version that we allow, while the check works with any.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tempfile
from pathlib import Path

from tests import ROOT

PACKAGES = ("raftcore", "raftdjango")


def schemas() -> list[Path]:
    """Return the path of every schema, relative to the repository."""
    return sorted(p.relative_to(ROOT) for name in PACKAGES for p in (ROOT / name).rglob("*.proto"))


def generate(target: Path) -> None:
    """Generate the modules and their stubs in `target`."""
    subprocess.run(
        [
            *(sys.executable, "-m", "grpc_tools.protoc"),
            *("-I", str(ROOT), f"--python_out={target}", f"--pyi_out={target}"),
            *map(str, schemas()),
        ],
        cwd=ROOT,
        check=True,
    )


def compiled_schema(module: Path) -> str | None:
    """Return the part of a generated module that does not depend on the compiler's version."""
    if not module.exists():
        return None
    (descriptor,) = re.findall(r"AddSerializedFile\((.+)\)", module.read_text())
    return descriptor


def stale() -> list[Path]:
    """Return the generated modules that are missing or out of date."""
    modules = [path.with_name(f"{path.stem}_pb2.py") for path in schemas()]
    with tempfile.TemporaryDirectory() as directory:
        generate(Path(directory))
        return [
            module
            for module in modules
            if compiled_schema(ROOT / module) != compiled_schema(directory / module)
        ]


def main() -> None:
    if "--check" in sys.argv[1:]:
        if paths := stale():
            sys.exit(f"Not fresh: {', '.join(map(str, paths))}. Run: make proto")
    else:
        generate(ROOT)


if __name__ == "__main__":
    main()
