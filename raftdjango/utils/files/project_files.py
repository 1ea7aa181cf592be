"""Find a project's modules, without importing Django."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


def python_files(root: Path) -> Iterator[Path]:
    """Yield the modules below a directory, except for those of virtual environments."""
    for parent, directories, files in os.walk(root):
        directories[:] = [
            name
            for name in directories
            if name.isidentifier()
            and name != "node_modules"
            and not os.path.lexists(Path(parent, name, "pyvenv.cfg"))
        ]
        yield from (Path(parent, name) for name in files if re.fullmatch(r"[\w-]+\.py", name))
