"""Write the wheels that a project needs to vendor/ in the current directory."""

import argparse
import sys
from pathlib import Path

from raftdjango.init.requirements import wheels
from raftdjango.init.requirements.plan import RequirementsError


def main() -> None:
    parser = argparse.ArgumentParser(prog=wheels.COMMAND, description=__doc__)
    parser.add_argument("--celery", action="store_true", help="The project uses Celery.")
    for wheel in wheels.required(celery=parser.parse_args().celery):
        try:
            wheel.write(Path.cwd())
        except RequirementsError as error:
            sys.exit(str(error))
        sys.stdout.write(f"{wheel.path}\n")


if __name__ == "__main__":
    main()
