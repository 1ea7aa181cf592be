"""The arguments that several commands share. This module can be imported without settings."""

from __future__ import annotations

from argparse import ArgumentTypeError
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from argparse import Action, ArgumentParser, _ArgumentGroup


class Argument:
    """A subcommand's argument. Accepts the same parameters as `ArgumentParser.add_argument()`."""

    def __init__(self, name: str, **options: Any) -> None:
        self.name = name
        self._options = options

    def add_to(self, parser: ArgumentParser | _ArgumentGroup) -> Action:
        """Add this argument to a parser."""
        return parser.add_argument(self.name, **self._options)


TOPICS = Argument(
    "topics",
    nargs="*",
    metavar="TOPIC",
    help="A problem's code, a page, or PAGE/SECTION. Omit it to list the topics.",
)


def positive_int(text: str) -> int:
    """Parse a number that must be at least 1."""
    value = int(text)
    if value < 1:
        raise ArgumentTypeError(f"The value must be at least 1, not {text}.")
    return value


YES = Argument("--yes", action="store_true", help="Do not prompt for confirmation.")
TIME_EXAMPLES = '14:02, "2026-12-26 14:02:59", 2026-12-26T14:02+01:00 or "10 minutes ago"'
EXCLUDE = Argument(
    "--exclude",
    action="append",
    default=[],
    metavar="ALIAS",
    help="Do not read this database of uploaded files or cache entries, for example because the "
    "backup predates it. Can be used multiple times.",
)
NEWEST_FILES = Argument(
    "--newest-files",
    action="store_true",
    help="Read the newest file of each database, even if the files are from different runs.",
)
HOLD_TASKS = Argument(
    "--hold-tasks",
    action="store_true",
    help="Move the backup's Celery tasks to the dead-letter queue instead of running them again.",
)
JSON = Argument("--json", action="store_true", help="Output the result as JSON.")
