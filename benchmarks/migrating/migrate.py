"""Runs `migrate` up to one migration, then prints its CPU seconds and its peak memory in KiB."""

from __future__ import annotations

import re
import sys
import time
from pathlib import Path

import django
from django.core.management import call_command

if __name__ == "__main__":
    django.setup()
    began = time.process_time()
    call_command("migrate", "migrating", sys.argv[1], verbosity=2)
    # `ru_maxrss` would count the memory of the parent, too.
    (peak,) = re.findall(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())
    print(time.process_time() - began, peak)
