"""Runs a project's `manage.py` for its side effects."""

from __future__ import annotations

import runpy
from contextlib import suppress
from typing import TYPE_CHECKING

from django.core.management import ManagementUtility

if TYPE_CHECKING:
    from pathlib import Path


class _CommandReached(BaseException):
    """Stops `manage.py` at the point where it would run a command."""


def run_until_command(manage_py: Path) -> None:
    """Let `manage.py` choose the settings, extend `sys.path` and load any `.env` file."""

    def stop(self: ManagementUtility) -> None:
        raise _CommandReached

    ManagementUtility.execute = stop  # type: ignore[method-assign]
    with suppress(_CommandReached):
        runpy.run_path(str(manage_py), run_name="__main__")
