"""A script that compiles a release, because the site cannot write bytecode there later.

The script runs in the release's Python. Its arguments are the release's directory and, optionally,
the directory of an earlier release, from which it copies the bytecode of identical files. Python
corrects the file name in the bytecode when it imports the module.
"""

from __future__ import annotations

import compileall
import os
import shutil
import sys
from contextlib import suppress
from importlib.util import cache_from_source
from pathlib import Path


def compile_release(root: str, earlier_root: str = "") -> None:
    """Create the missing bytecode below `root`."""
    unchanged = _unchanged_packages(Path(root))
    for directory, subdirectories, names in os.walk(root):
        subdirectories[:] = [
            name
            for name in subdirectories
            if name != "__pycache__" and f"{directory}/{name}" not in unchanged
        ]
        for name in names:
            if not name.endswith(".py"):
                continue
            path = f"{directory}/{name}"
            if os.lstat(path).st_uid == 0:
                continue  # The file was linked from an earlier release, along with its bytecode.
            _discard_linked_bytecode(path)
            if earlier_root:
                with suppress(OSError):
                    _copy_bytecode(Path(earlier_root + path.removeprefix(root)), Path(path))
            # This skips a file with valid bytecode. A file that does not compile may be a template.
            compileall.compile_file(path, quiet=2)


def _unchanged_packages(root: Path) -> set[str]:
    """Return the directories in site-packages whose files are all links to an earlier release."""
    linked: set[str] = set()
    installed: set[str] = set()
    for record in root.glob(".venv/lib/*/site-packages/*.dist-info/RECORD"):
        lines = record.read_text(encoding="utf-8").splitlines()
        names = {line.lstrip('"').partition("/")[0] for line in lines}
        directories = linked if record.stat().st_uid == 0 else installed
        directories.update(f"{record.parents[1]}/{name}" for name in names)
    return linked - installed


def _discard_linked_bytecode(source: str) -> None:
    # uv can leave the bytecode of a replaced module behind. Python would use it if the two versions
    # of the source had the same size and were written in the same second.
    bytecode = Path(cache_from_source(source))
    with suppress(FileNotFoundError):
        if bytecode.lstat().st_uid == 0:
            bytecode.unlink()


def _copy_bytecode(earlier: Path, source: Path) -> None:
    if source.is_symlink() or earlier.read_bytes() != source.read_bytes():
        return
    target = Path(cache_from_source(source))
    target.parent.mkdir(exist_ok=True)
    shutil.copyfile(cache_from_source(earlier), target)
    shutil.copymode(source, target)
    # Bytecode is valid only for a source file with the recorded modification time.
    status = earlier.stat()
    os.utime(source, ns=(status.st_atime_ns, status.st_mtime_ns))


if __name__ == "__main__":
    compile_release(*sys.argv[1:])
