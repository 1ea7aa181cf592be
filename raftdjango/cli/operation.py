"""The base class of the commands that work on a node's databases, and their buttons in the admin.

An operation communicates with the operator only through a `Dialog`, so the same code serves a
terminal on the node, the developer's computer and the admin.
"""

from __future__ import annotations

import shlex
from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError, Namespace
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeVar

from raftdjango.cli.arguments import JSON, Argument
from raftdjango.cli.command import Command
from raftdjango.conf import ENGINE, backed_up_aliases, get_settings, main_alias, replicated_aliases
from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.data_dir.replica_marker import is_replica
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted, UsageError
from raftdjango.ops.site_databases import omits_uploads
from raftdjango.utils.advice import FOR_ONE_MACHINE, HERE, command, instruction

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from typing import IO

    from django_stubs_ext import StrOrPromise

    from raftdjango.cli.context import Context
    from raftdjango.ops.health.overview import Overview

T = TypeVar("T", bound="Operation")

TIMEOUT_MAX_S = 3600
NOTHING_CHANGED = "Nothing was changed."
INCOMPATIBLE_WITH_ALL = (
    "--all cannot be combined with arguments that apply to a single database: --database, "
    "--missing-rows, a log index, or - for standard output."
)
ONE_BY_DEFAULT = (
    'Defaults to "default", or to the first replicated database if "default" is not replicated.'
)
STOPS_SERVICES = (
    "On a deployed site and in a container, the command asks before it stops the machine's "
    "services, and starts them again if that is safe. Elsewhere, stop them yourself."
)
ALL_BY_DEFAULT = "Without this option, the command applies to all replicated databases."


ALL_DATABASES = Argument(
    "--all", action="store_true", help="Run the command for each replicated database in turn."
)
"""The `--all` option for operations that work on one database at a time.

An operation that declares this argument is run once per database. It must report its result with
`Operation.report()`, so that the results can be combined.
"""


class Field(NamedTuple):
    """An input field on the admin's confirmation form."""

    name: str
    option: str
    """The name of the operation's option that receives the field's value."""
    type: str = "text"
    """The HTML input type. A hidden field takes its value from `Offer.details`, so that the
    operation acts on exactly what the operator confirmed."""
    label: StrOrPromise = ""
    placeholder: str = ""


class Button(NamedTuple):
    """The appearance of an operation in the admin, and the permission that it requires."""

    label: StrOrPromise
    effect: StrOrPromise
    """A description of what the operation will do, in complete sentences. It may contain
    placeholders for `%(node)s` and for the keys of `Offer.details`."""
    position: int
    """The sort key that determines the order of the buttons."""
    permission: str = "change_cluster"
    is_destructive: bool = False
    fields: Sequence[Field] = ()
    remedy_for: str = ""
    """The member state that the operation fixes. If a member is in this state, the button is also
    shown next to that member's problem."""


class Offer(NamedTuple):
    """A button that is available in the current state of the cluster."""

    subcommand: str
    node: str
    """The member that the operation acts on, or "" if it acts on the whole cluster."""
    button: Button
    details: Mapping[str, object]
    """Values for the placeholders in `Button.effect` and for the hidden form fields."""

    @property
    def effect(self) -> str:
        """The description of what the operation will do, with its placeholders filled in."""
        return self.button.effect % {"node": self.node, **self.details}


class AdminResult(NamedTuple):
    """The message that the admin displays after an operation, and an optional file to download."""

    text: str
    file: IO[bytes] | None = None
    filename: str = ""
    await_result: Callable[[float], str | None] | None = None
    """For work that continues in the background, a function that waits until the given
    `time.monotonic()`. It returns the message that replaces `text`, returns None if the work is
    unfinished, or raises `OperationAborted`."""


class Operation(Command):
    """One run of a command on this node. It always has `--json`, `--database` and `--timeout`."""

    timeout_s: ClassVar[float] = 3.0
    """The default of `--timeout`."""
    accepts_database: ClassVar[bool] = True
    """False if the command always covers all databases, and therefore rejects `--database`."""
    default_databases: ClassVar[str] = ONE_BY_DEFAULT
    """The sentence of the help that says what the command applies to without `--database`."""
    works_on_replica: ClassVar[bool] = False
    skips_cache: ClassVar[bool] = False
    """Whether the operation ignores a database that is reserved for the cache, unless named."""
    interrupt_message: ClassVar[str] = (
        f"The operation may still complete. To check, {instruction('status')}."
    )
    button: ClassVar[Button | None] = None

    def __init__(self, alias: str, dialog: Dialog, /, **options: Any) -> None:
        self.alias = alias
        """The database selected with `--database`, or the default database."""
        self.dialog = dialog
        self.options = Namespace(**(self._default_options() | options))
        self.result: dict[str, Any] = {}
        """The result for `--json`, for operations that build it incrementally."""

    def _default_options(self) -> dict[str, Any]:
        """Return the default option values for callers that bypass the argument parser."""
        parser = ArgumentParser(add_help=False)
        self.add_arguments(parser)
        defaults = {action.dest: action.default for action in parser._actions}
        return defaults | {"verbosity": 1, "asked_by": "", "is_raftctl": False}

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        super().add_arguments(parser)
        JSON.add_to(parser)
        database_help = f"Replicated database to operate on. {cls.default_databases}"
        # The option is always parsed, so that the error can say why it is rejected.
        parser.add_argument(
            "--database", metavar="ALIAS", help=database_help if cls.accepts_database else SUPPRESS
        )
        parser.add_argument(
            "--timeout",
            action="store",
            type=_parse_timeout,
            default=cls.timeout_s,
            metavar="SECONDS",
            help=f"Number of seconds to wait for the raftnode. Defaults to {cls.timeout_s:g}.",
        )

    @classmethod
    def check(cls, options: Namespace) -> None:
        if options.database is not None and not cls.accepts_database:
            raise UsageError(f"{cls.name} covers all databases, so it does not accept --database.")
        if options.database and getattr(options, "all", False):
            raise UsageError(INCOMPATIBLE_WITH_ALL)

    @classmethod
    def stops_services(cls, options: Namespace) -> bool:
        """Return whether the command changes files that the machine's services have open.

        On a deployed machine and in a container, the services are then stopped meanwhile.
        """
        return cls.name in FOR_ONE_MACHINE

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        alias = _resolve_alias(options.database)
        cls.check_node_can_run()
        if not cls.stops_services(options):
            cls(alias, dialog, **vars(options)).run_in_terminal()
            return
        # The web server imports this module for the admin, and never needs the hosting code.
        from raftdjango.hosting.container.operating import stopping_for

        with stopping_for(cls.name, vars(options), dialog):
            cls(alias, dialog, **vars(options)).run_in_terminal()

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        if cls.stops_services(options):
            context.repair_machine()
        else:
            context.run_on_machine()

    @classmethod
    def check_node_can_run(cls) -> None:
        """Raise `OperationAborted` if this node is a replica, and the command needs a member."""
        if cls.needs_settings and not cls.works_on_replica and is_replica(get_settings().data_dir):
            raise OperationAborted(
                f"Node {get_settings().node_id} is a replica, but {cls.name} must be run on a "
                "member."
            )

    @property
    def aliases(self) -> list[str]:
        """The database selected with `--database`, or all replicated databases by default."""
        if self.options.database:
            return [self.alias]
        return backed_up_aliases() if self.skips_cache else replicated_aliases()

    def sub_operation(self, operation_class: type[T], alias: str, **overrides: Any) -> T:
        """Create another operation that inherits this operation's dialog and options."""
        return operation_class(alias, self.dialog, **(vars(self.options) | overrides))

    @property
    def command_for_all(self) -> str | None:
        """The command and arguments that perform this operation on all databases.

        The value is "" if there is no such command, and None if the operation already covers all
        databases.
        """
        return f"{self.name} --all" if ALL_DATABASES in self.arguments else None

    def run_in_terminal(self) -> None:
        """Run the operation from the command line."""
        has_all_option = getattr(self.options, "all", False)
        if has_all_option and ALL_DATABASES in self.arguments:
            self._run_for_each_database()
            return
        if not has_all_option and not self.options.database:
            self._warn_about_other_databases()
        self.run()

    def _warn_about_other_databases(self) -> None:
        """Warn if the project has several databases but the operation covers only the default."""
        database_count = len(replicated_aliases())
        arguments = self.command_for_all
        if len(self.aliases) == 1 or arguments is None or self.options.verbosity < 1:
            return
        if arguments:
            words = shlex.split(arguments)
            # These two name a directory on this machine, which only `raftctl` can use.
            task = ["raftctl", *words] if words[0] in {"backup", "restore"} else words
            advice = f"To include all databases, run: {command(*task, node=HERE)}"
        else:
            advice = "Use --database to select a different database."
        if omits_uploads(self.alias):
            advice = f"The uploaded files are not included. {advice}"
        self.dialog.warn(
            f"This command applies only to database {self.alias}, but the project has "
            f"{database_count} replicated databases. {advice}"
        )

    def _run_for_each_database(self) -> None:
        """Run the operation on every database, and then raise a single error for all failures."""
        failures = []
        for alias in self.aliases:
            self.dialog.say(f"Database {alias}:")
            operation = self.sub_operation(type(self), alias, database=alias)
            try:
                operation.run()
            except (OperationAborted, ArchiveError) as error:
                failures.append(f"Database {alias}: {error}")
            self.result[alias] = operation.result
        self.dialog.report(self.result)
        if failures:
            raise OperationAborted("\n".join(failures))

    def report(self, **result: object) -> None:
        """Report the result for `--json`.

        With `--all`, only store the result. The results of all databases are output at the end.
        """
        self.result.update(result)
        if not self.options.all:
            self.dialog.report(self.result)

    def run(self) -> None:
        """Run the operation. Raise `OperationAborted`, `UsageError` or `Unreachable` on failure.

        Implementations must check their own preconditions, because the state of the cluster may
        have changed since the admin displayed the button.
        """
        raise NotImplementedError

    def run_in_admin(self) -> AdminResult:
        """Run the operation during an admin request.

        Long-running operations override this method to start the work, and set `await_result`.
        """
        self.run()
        return AdminResult("\n".join(self.dialog.messages))

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        """Yield an `Offer` for each of this operation's buttons that is currently available."""
        yield from ()

    @classmethod
    def offer(cls, node: str = "", **details: object) -> Offer:
        """Create an `Offer` for the given member, or for the whole cluster if `node` is empty."""
        assert cls.button is not None
        return Offer(cls.name, node, cls.button, details)


def _parse_timeout(text: str) -> float:
    seconds = float(text)
    if not 0 < seconds <= TIMEOUT_MAX_S:
        raise ArgumentTypeError(
            f"The timeout must be greater than 0 and at most {TIMEOUT_MAX_S} seconds, not {text}."
        )
    return seconds


def _resolve_alias(database: str | None) -> str:
    """Return the alias of the database to use. Raise `UsageError` if it is not replicated."""
    aliases = replicated_aliases()
    if not aliases:
        raise UsageError(
            f'No database is replicated. Set ENGINE to "{ENGINE}" for at least one database in '
            "DATABASES."
        )
    if database is None:
        return main_alias()
    if database not in aliases:
        raise UsageError(
            f"{database!r} is not a replicated database. Choose from: {', '.join(aliases)}."
        )
    return database
