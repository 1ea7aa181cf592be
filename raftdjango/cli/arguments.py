"""The arguments that several commands share. This module can be imported without settings."""

from __future__ import annotations

from argparse import Action, ArgumentError, ArgumentTypeError
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace, _ArgumentGroup


class Argument:
    """A command's argument. Accepts the same parameters as `ArgumentParser.add_argument()`."""

    def __init__(self, name: str, **options: Any) -> None:
        self.name = name
        self._options = options

    def add_to(self, parser: ArgumentParser | _ArgumentGroup) -> Action:
        """Add this argument to a parser."""
        return parser.add_argument(self.name, **self._options)

    def format(self, options: Namespace) -> list[str]:
        """Return the words that give this option its value in `options`, unless that is empty."""
        value = getattr(options, self.name.removeprefix("--").replace("-", "_"))
        if not value:
            return []
        if value is True:
            return [self.name]
        if "nargs" in self._options:
            return [self.name, *value]
        return [f"{self.name}={item}" for item in (value if isinstance(value, list) else [value])]


class _StoreOnce(Action):
    def __call__(
        self,
        parser: ArgumentParser,
        namespace: Namespace,
        values: Any,
        option_string: str | None = None,
    ) -> None:
        earlier = getattr(namespace, self.dest, self.default)
        if option_string and earlier not in (self.default, values):
            raise ArgumentError(
                self, "The option was given twice with different values. Give it only once."
            )
        setattr(namespace, self.dest, values)


def reject_repeated_options(parser: ArgumentParser) -> None:
    """Make conflicting values an error, for the options that are added to a parser from now on.

    By default, argparse lets a repeated option silently override its earlier value.
    """
    parser.register("action", None, _StoreOnce)


def positive_int(text: str) -> int:
    """Parse a number that must be at least 1."""
    value = int(text)
    if value < 1:
        raise ArgumentTypeError(f"The value must be at least 1, not {text}.")
    return value


YES = Argument("--yes", action="store_true", help="Do not prompt for confirmation.")
TIME_EXAMPLES = '14:02, "2026-12-26 14:02:59", 2026-12-26T14:02+01:00 or "10 minutes ago"'
ARCHIVE = Argument(
    "--archive",
    metavar="LOCATION",
    help="Directory or storage that contains the archive. Defaults to the ARCHIVE setting.",
)
TIMELINE = Argument(
    "--timeline",
    default="",
    metavar="NAME",
    help="Timeline to read, if the archive contains the histories of several clusters.",
)
EXCLUDE = Argument(
    "--exclude",
    action="append",
    default=[],
    metavar="ALIAS",
    help="Do not read this database of uploaded files or cache entries, for example because the "
    "backup predates it. Can be used multiple times.",
)
RUN = Argument(
    "--run",
    metavar="RUN",
    help='Backup run to read: "latest", a date such as 2026-12-26, or a name that the backups '
    "command lists. The location defaults to the BACKUPS setting.",
)
NEWEST_FILES = Argument(
    "--newest-files",
    action="store_true",
    help="Read the newest file of each database, even if the files are from different runs.",
)
ALLOW_NO_UNDO = Argument(
    "--allow-no-undo",
    action="store_true",
    help="Continue even if the current data cannot be saved, for example on a full disk.",
)
NEW_SECRET_KEY = Argument(
    "--new-secret-key",
    action="store_true",
    help="Import the data although the site does not have the SECRET_KEY that it was used with. "
    "--yes does not allow that.",
)
RUN_TASKS = Argument(
    "--run-tasks",
    action="store_true",
    help="Run the backup's Celery tasks, even if they may have already run.",
)
HOLD_TASKS = Argument(
    "--hold-tasks",
    action="store_true",
    help="Move the backup's Celery tasks to the dead-letter queue instead of running them again.",
)
JSON = Argument("--json", action="store_true", help="Output the result as JSON.")
ENV = Argument(
    "--env",
    action="append",
    default=[],
    dest="copied",
    metavar="NAME",
    help="Copy an environment variable from this computer to the machines. Later deploys "
    "keep it. Can be used multiple times.",
)
ENV_FILE = Argument(
    "--env-file",
    metavar="FILE",
    help="Copy the variables in a .env file, or in a file of saved secrets, to the machines. "
    "Later deploys keep them.",
)
SKIP = Argument(
    "--skip",
    action="append",
    default=[],
    dest="skipped",
    metavar="NODE",
    help="Leave out a machine, for example because it is down. Can be used multiple times.",
)
SAME_SITE = Argument(
    "--same-site",
    action="store_true",
    help="Use the locations of the archive and the backups although they have another "
    "cluster's files, because this site replaces that cluster.",
)
DROP_DATA = Argument(
    "--drop-data",
    action="store_true",
    help="Apply migrations that drop tables or columns without asking. --yes does not allow that.",
)
STORAGE = Argument("--storage", metavar="ALIAS", help="Read FILE from this storage in STORAGES.")
