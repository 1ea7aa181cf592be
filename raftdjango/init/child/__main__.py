"""Runs one `Request`, which is read from standard input, and writes the result to a file."""

from __future__ import annotations

import os
import pickle
import pkgutil
import sys
import traceback
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.core import management
from django.db import Error as DatabaseError

from raftdjango.init.child.loading import EditedModules
from raftdjango.init.errors import InitError
from raftdjango.init.manage_py import run_until_command
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from raftdjango.init.project import Request

BASE_VARIABLES = {"HOME", "LANG", "PATH"}
"""The variables that are also set while an image is built."""


def main() -> None:
    request: Request = pickle.load(sys.stdin.buffer)  # noqa: S301
    try:
        _prepare(request)
        function = pkgutil.resolve_name(f"raftdjango.init.child.{request.function}")
        result = function(**request.arguments)
    except (InitError, OperationAborted, management.CommandError, DatabaseError) as error:
        result = _with_notes(str(error).strip(), error)
    except (Exception, SystemExit) as error:
        result = _with_notes(_describe(error), error)
    unsynced.write(request.result_file, pickle.dumps(result))


def _prepare(request: Request) -> None:
    if not request.inherits_variables:
        for name in os.environ.keys() - BASE_VARIABLES:
            del os.environ[name]
    sys.path[:0] = map(str, request.project.import_paths)
    sys.meta_path.insert(0, EditedModules(request.edits))
    selection = {"DJANGO_SETTINGS_MODULE": request.module} if request.module else {}
    os.environ.update(selection)
    if request.project.manage_py:
        sys.argv = [str(request.project.manage_py), "check"]
        run_until_command(request.project.manage_py)
        os.environ.update(selection)


def _with_notes(message: str, error: BaseException) -> InitError:
    return InitError("\n".join([message, *getattr(error, "__notes__", ())]))


def _describe(error: BaseException) -> str:
    """Return the error and the last line of the project's own code that led to it."""
    frames = traceback.extract_tb(error.__traceback__)
    own_frames = [
        frame
        for frame in frames
        if Path(frame.filename).is_relative_to(Path.cwd()) and "-packages" not in frame.filename
    ]
    frame = (own_frames or frames)[-1]
    return f"{type(error).__name__}: {error} ({frame.filename}, line {frame.lineno})"


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):  # The parent process reports the interruption.
        main()
