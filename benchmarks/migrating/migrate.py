"""Runs `migrate` up to one migration, and then prints the peak of this process' memory in KiB."""

from __future__ import annotations

import re
import sys
from pathlib import Path

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    execute_from_command_line(["manage.py", "migrate", "migrating", sys.argv[1], "--verbosity=2"])
    # `ru_maxrss` would count the memory of the parent, too.
    print(re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[0])
