"""Reports a full disk as such, before any handler can blame the backup, archive or storage."""

from __future__ import annotations

import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from django.conf import settings
from django.utils.translation import gettext

from raftdjango.ops.errors import OutOfSpace
from raftdjango.utils.files.scratch import is_scratch
from raftdjango.utils.files.space import is_full
from raftdjango.utils.files.temporary import DiskFull, is_usable

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def reporting_full_disk(directory: Path, *, is_destination: bool = False) -> Iterator[None]:
    """Raise `OutOfSpace` if the block, which writes to `directory`, fails for lack of space.

    Pass `is_destination=True` if the operator could have named another directory.
    """
    try:
        yield
    except OutOfSpace:
        raise
    except Exception as error:
        if not is_full(error, directory):
            raise
        description = gettext(
            "There is not enough disk space: a file in %(path)s could not be written."
        ) % {"path": directory}
        advice = _advise(directory, is_destination=is_destination)
        if cause := _find_disk_full(error):
            description = str(cause)
            # Only a storage's download buffer is written outside `directory`.
            if cause.directory not in {None, directory}:
                advice = _advise_on_download_buffer()
        raise OutOfSpace(f"{description} {advice}") from error


def _find_disk_full(error: BaseException | None) -> DiskFull | None:
    while error is not None and not isinstance(error, DiskFull):
        error = error.__cause__
    return error


def _advise(directory: Path, *, is_destination: bool) -> str:
    if is_scratch(directory):
        return _advise_on_tmpdir()
    if is_destination:
        return gettext("Free some space or choose another directory, and try again.")
    return gettext("Free some space, and try again.")


def _advise_on_download_buffer() -> str:
    if settings.FILE_UPLOAD_TEMP_DIR:
        return gettext(
            "Free some space or change the setting FILE_UPLOAD_TEMP_DIR to a directory on a larger "
            "disk, and try again."
        )
    return _advise_on_tmpdir()


def _advise_on_tmpdir() -> str:
    name = os.environ.get("TMPDIR")
    if name and not is_usable(Path(name)):
        return gettext(
            "TMPDIR was ignored, because %(path)s is not a directory that this process can write "
            "to. Create the directory or give the site's user access to it, and try again."
        ) % {"path": name}
    return gettext(
        "Free some space or set TMPDIR to a directory on a larger disk, and try again. With sudo, "
        "use 'sudo env TMPDIR=DIRECTORY COMMAND'."
    )
