"""`manage.py raftcutover`, through which `raftdjango deploy` runs `hosting/cutover/` in a release.

A later version's deploy may call this command in a retained release, so keep its input and output
compatible. `hosting/deploy/remote/cutover_command.py` defines both.
"""

from __future__ import annotations

import json
import sys
from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand, CommandError
from django.db import connections

from raftdjango.conf import backed_up_aliases
from raftdjango.exceptions import ReplicationError
from raftdjango.hosting.cutover import loading, migrating, records
from raftdjango.hosting.deploy.remote.preloading import READY_LINE
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.site_locations import find_occupants
from raftdjango.web.quick_exit import exit_if_safe

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.base import CommandParser

ACTIONS: dict[str, Callable[[Any], object]] = {
    "load": loading.load_project,
    "occupants": find_occupants,
    "reverse": migrating.reverse,
    "migrate": migrating.migrate,
    "conclude": migrating.conclude,
    "catch_up": lambda _: migrating.catch_up(backed_up_aliases()),
    "reinstate": lambda release: records.reinstate(backed_up_aliases(), release),
    "skip": lambda arguments: records.record_skipped(**arguments),
}


class Command(BaseCommand):
    help = "Performs one step of a deploy on a machine. Don't run this command yourself."
    # The deploy has run the checks already, and visitors are waiting.
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        """Add the action. Its argument arrives as JSON on standard input."""
        parser.add_argument("action", choices=ACTIONS)
        parser.add_argument(
            "--preload", action="store_true", help="Load the migrations before reading the input."
        )

    def handle(self, *, action: str, preload: bool, **options: Any) -> None:
        """Perform the action, and print its result as JSON."""
        try:
            if preload:
                loading.load_migrations()
                self.stdout.write(READY_LINE)
                self.stdout.flush()
            if not (request := sys.stdin.read()):
                raise CommandError("Nothing was done, because the deploy sent no input.")
            result = ACTIONS[action](json.loads(request))
        except (OperationAborted, ReplicationError) as error:
            raise CommandError(str(error)) from error
        self.stdout.write(f"\n{json.dumps({'result': result})}")
        if preload:
            connections.close_all()
            exit_if_safe()
