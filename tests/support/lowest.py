"""Print the lowest versions that `pyproject.toml` allows, as requirements for pip."""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

OWN_EXTRAS = {"bench", "demo", "dev", "dist", "docs"}
"""The extras that are for developing raftdjango rather than for using it."""


def lowest() -> list[str]:
    project = tomllib.loads((Path(__file__).parents[2] / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    wanted = [requirement for extra in extras.keys() - OWN_EXTRAS for requirement in extras[extra]]
    pins = []
    for requirement in sorted([*project["dependencies"], *wanted]):
        pin, count = re.subn(r">=([\w.]+)[^;]*", r"==\1", requirement, count=1)
        assert count, f"{requirement} has no lower bound"
        pins.append(pin)
    return pins


if __name__ == "__main__":
    sys.stdout.write("\n".join(lowest()) + "\n")
