"""The settings of a machine whose clock is ahead by the seconds in the file `clock` of its folder."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from tests.cluster.project.settings import *  # noqa: F403
from tests.cluster.project.settings import DATABASES

_file, _true_ns = Path(DATABASES["default"]["NAME"]).with_name("clock"), time.time_ns


def _time_ns() -> int:
    with suppress(FileNotFoundError):
        return _true_ns() + 10**9 * int(_file.read_text())
    return _true_ns()


time.time_ns, time.time = _time_ns, lambda: _time_ns() / 1e9  # noqa: TID251
