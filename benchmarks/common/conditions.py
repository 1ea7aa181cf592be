"""Describe the hardware and the software on which a benchmark runs."""

from __future__ import annotations

import os
import platform
import re
import sqlite3
from pathlib import Path

import django

import raftdjango


def hardware_and_versions() -> str:
    # Most ARM processors don't report a model name.
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    processor = model[1] if model else platform.machine()
    return (
        f"{len(os.sched_getaffinity(0))} {processor} cores, raftdjango {raftdjango.__version__}, "
        f"Python {platform.python_version()}, Django {django.__version__}, "
        f"SQLite {sqlite3.sqlite_version}"
    )
