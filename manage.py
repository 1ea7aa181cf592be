#!/usr/bin/env python
"""Django's command-line utility for the demo site."""

from __future__ import annotations

import os
import sys
import warnings


def main() -> None:
    """Run the management command given on the command line."""
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "demo_site.settings")
    from django.core.management import execute_from_command_line

    # `makemigrations` warns if the database does not exist, which is normal until the demo has been
    # started. The command does not need a database to compare the models with the migrations.
    warnings.filterwarnings(
        "ignore", r"Got an error checking a consistent migration history.*does not exist"
    )
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    main()
