"""Reports a full disk as such, before any handler can blame the backup, archive or storage."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.fileio.scratch import is_scratch
from raftdjango.fileio.space import is_full
from raftdjango.fileio.temporary import DiskFull
from raftdjango.ops.errors import OutOfSpace

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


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
        advice = gettext("Free some space, and try again.")
        if is_scratch(directory):
            advice = gettext(
                "Free some space or set TMPDIR to a directory on a larger disk, and try again."
            )
        elif is_destination:
            advice = gettext("Free some space or choose another directory, and try again.")
        raise OutOfSpace(f"{_describe(error, directory)} {advice}") from error


def _describe(error: BaseException | None, directory: Path) -> str:
    while error is not None:
        if isinstance(error, DiskFull):
            return str(error)
        error = error.__cause__
    return gettext("The disk is full: a file in %(path)s could not be written.") % {
        "path": directory
    }
