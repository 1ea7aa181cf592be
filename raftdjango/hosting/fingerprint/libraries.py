"""Find out which settings a library may read, from the names in its source code."""

from __future__ import annotations

import re
import sys
from functools import cache
from importlib.util import find_spec
from pathlib import Path

KNOWN_PACKAGES = {"django", "raftdjango", "raftcore", "__main__", *sys.stdlib_module_names}
"""Packages that read only Django's own settings and `RAFTDJANGO`."""
FIRST_WORD = re.compile(rb"""[."']([A-Z][A-Z0-9]+)(?![a-z])""")
"""The start of a setting's name. Libraries often compute the rest, as in `"ACCOUNT_" + name`."""


def prefixes_in(source: bytes) -> set[str]:
    """Return the first word of each setting that a module may read."""
    if b"setting" not in source:
        return set()
    return {word.decode() for word in FIRST_WORD.findall(source)}


@cache
def prefixes_of(package: str) -> set[str]:
    """Return the first word of each setting that a top-level package may read."""
    if package in KNOWN_PACKAGES or not package.isidentifier():
        return set()
    try:
        spec = find_spec(package)
    except ValueError:  # The module was created at run time.
        return set()
    if spec is None:
        return set()
    paths = [Path(spec.origin)] if spec.origin else []
    for directory in spec.submodule_search_locations or ():
        paths += Path(directory).rglob("*.py")
    return {prefix for path in paths for prefix in prefixes_in(path.read_bytes())}
