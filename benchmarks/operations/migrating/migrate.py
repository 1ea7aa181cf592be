"""Run `migrate` up to one migration, then print its CPU seconds and its peak memory in MiB."""

from __future__ import annotations

import os
import sys
import time

import django
from django.core.management import call_command

from benchmarks.common.processes import peak_memory

if __name__ == "__main__":
    django.setup()
    began = time.process_time()
    call_command("migrate", "migrating", sys.argv[1], verbosity=2)
    print(time.process_time() - began, peak_memory(os.getpid()))
