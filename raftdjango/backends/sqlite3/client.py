"""`manage.py dbshell`: opens this machine's database file read-only in the `sqlite3` program.

Nothing would capture a write of that program, so it would reach no other machine.
"""

from __future__ import annotations

import shutil
import sys
from typing import TYPE_CHECKING, Any

from django.db.backends.sqlite3 import client

from raftdjango.conf import replicated_aliases

if TYPE_CHECKING:
    from collections.abc import Iterable

READ_ONLY = "-readonly"
NOTICE = (
    "This shell is read-only and shows this machine's database: writes go through Django "
    "(manage.py shell).\n"
)


class DatabaseClient(client.DatabaseClient):
    """Django's `dbshell` client, restricted to reading."""

    @classmethod
    def settings_to_cmd_args_env(
        cls, settings_dict: dict[str, Any], parameters: Iterable[str]
    ) -> tuple[list[str], None]:
        """Return Django's command line with `-readonly` added."""
        args, env = super().settings_to_cmd_args_env(settings_dict, parameters)
        return [args[0], READ_ONLY, *args[1:]], env

    def runshell(self, parameters: Iterable[str]) -> None:
        """Say that the shell is read-only, and start it. Django reports a missing program."""
        if shutil.which(self.executable_name):
            # Standard output may be a pipe that expects rows.
            sys.stderr.write(NOTICE)
            if others := [each for each in replicated_aliases() if each != self.connection.alias]:
                sys.stderr.write(
                    f"It has only {self.connection.alias!r}. For another database, run for "
                    f"instance: manage.py dbshell --database {others[-1]}\n"
                )
            sys.stderr.flush()
        super().runshell(parameters)
