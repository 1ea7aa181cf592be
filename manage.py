#!/usr/bin/env python
"""Django's command-line utility for the demo site."""

from __future__ import annotations

import os
import sys
import warnings


def main() -> None:
    """Run the management command given on the command line."""
    from django.core.management import execute_from_command_line

    from demo_site.layout import manage_command_template

    module = os.environ.setdefault("DJANGO_SETTINGS_MODULE", "demo_site.settings")
    if module.startswith("demo_site."):
        # All nodes share this computer, so the commands that messages advise must select a node.
        os.environ.setdefault("RAFTDJANGO_NODE_ID", "n1")
        os.environ.setdefault("RAFTDJANGO_MANAGE_COMMAND", manage_command_template())

    # `makemigrations` warns if the database does not exist, which is normal until the demo has been
    # started. The command does not need a database to compare the models with the migrations.
    warnings.filterwarnings(
        "ignore", r"Got an error checking a consistent migration history.*does not exist"
    )
    execute_from_command_line(sys.argv)


if __name__ == "__main__":
    main()
