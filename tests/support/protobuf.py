"""Generate the protobuf modules: `python -m tests.support.protobuf [--check]`."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from pathlib import Path

from tests import ROOT

PACKAGES = ("raftcore", "raftdjango")


def schemas() -> list[Path]:
    """Return the path of every schema, relative to the repository."""
    return sorted(p.relative_to(ROOT) for name in PACKAGES for p in (ROOT / name).rglob("*.proto"))


def generate(target: Path) -> list[Path]:
    """Generate the modules in `target`, and return their paths relative to it."""
    names = [str(path) for path in schemas()]
    subprocess.run(
        [
            *(sys.executable, "-m", "grpc_tools.protoc"),
            *("-I", str(ROOT), f"--python_out={target}", f"--pyi_out={target}"),
            *names,
        ],
        cwd=ROOT,
        check=True,
    )
    suffixes = ("_pb2.py", "_pb2.pyi")
    return [p.with_name(p.stem + suffix) for p in schemas() for suffix in suffixes]


def stale() -> list[Path]:
    """Return the generated files that are missing or out of date."""
    with tempfile.TemporaryDirectory() as directory:
        made = generate(Path(directory))
        return [
            path
            for path in made
            if not (ROOT / path).exists()
            or (ROOT / path).read_bytes() != (Path(directory) / path).read_bytes()
        ]


def main() -> None:
    if "--check" in sys.argv[1:]:
        if paths := stale():
            sys.exit(f"Not fresh: {', '.join(map(str, paths))}. Run: make proto")
    else:
        generate(ROOT)


if __name__ == "__main__":
    main()
