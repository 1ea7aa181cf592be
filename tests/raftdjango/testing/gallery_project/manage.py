"""A project whose tests use the extra databases. `test_scratch.py` runs a copy of it."""

import multiprocessing
import os
import sys

from django.core.management import execute_from_command_line

if __name__ == "__main__":
    multiprocessing.set_start_method(os.environ.get("START_METHOD"))
    execute_from_command_line(sys.argv)
