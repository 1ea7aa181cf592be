"""`manage.py raftsite`, which only names the command that has replaced it."""

from __future__ import annotations

from django.core.management.base import BaseCommand, CommandParser

from raftdjango.cli.removed import describe_replaced, reject_command


class Command(BaseCommand):
    help = describe_replaced("manage.py raftsite", "raftdjango")

    def add_arguments(self, parser: CommandParser) -> None:
        """Reject every command line."""
        reject_command(parser, self.help)
