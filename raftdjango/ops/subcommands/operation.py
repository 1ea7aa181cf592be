"""What an operation declares, so that `raftctl` and the admin can offer it without knowing it."""

from __future__ import annotations

from argparse import ArgumentParser, Namespace
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, TypeVar

from django.core.management.color import no_style

from raftdjango.archive import ArchiveError
from raftdjango.conf import replicated_aliases
from raftdjango.fileio.progress import no_progress
from raftdjango.ops.errors import OperationAborted, UsageError

if TYPE_CHECKING:
    from argparse import Action
    from collections.abc import Iterator, Mapping, Sequence
    from typing import BinaryIO

    from django_stubs_ext import StrOrPromise

    from raftdjango.fileio.progress import Progress
    from raftdjango.ops.health.overview import Overview

T = TypeVar("T", bound="Operation")

NOTHING_CHANGED = "Nothing was changed."
NAME_ANOTHER = "Name another with --database."
NOT_WITH_ALL = (
    "--all is for all databases, so it does not go with what is for one: --database, "
    "--missing-rows, a log index, or standard output."
)


class Argument:
    """An argument of a verb, with the parameters of `ArgumentParser.add_argument`."""

    def __init__(self, name: str, **options: Any) -> None:
        self._name = name
        self._options = options

    def add_to(self, parser: ArgumentParser) -> Action:
        """Add this argument to a parser."""
        return parser.add_argument(self._name, **self._options)


YES = Argument("--yes", action="store_true", help="do not ask")
EACH = Argument("--all", action="store_true", help="each replicated database in turn")
"""A verb that works on one database needs only to take this, and to use `Operation.report`."""


class Field(NamedTuple):
    """An input of the form on which the admin asks for confirmation."""

    name: str
    option: str
    """The option that gets the value."""
    type: str = "text"
    """The type in HTML. A hidden field carries a fact of the offer that the operator has seen."""
    label: StrOrPromise = ""
    placeholder: str = ""


class Button(NamedTuple):
    """How the admin shows an operation, and who may use it."""

    label: StrOrPromise
    effect: StrOrPromise
    """What it will do, in whole sentences, with `%(node)s` and the other facts of the offer."""
    position: int
    """Buttons stand in this order."""
    permission: str = "change_cluster"
    is_destructive: bool = False
    fields: Sequence[Field] = ()
    remedy_for: str = ""
    """The state of a member beside whose problem the button is repeated."""


class Offer(NamedTuple):
    """A button that can work now."""

    verb: str
    node: str
    """The member that it acts on, or "" for the whole cluster."""
    button: Button
    facts: Mapping[str, object]

    @property
    def effect(self) -> str:
        """What it will do."""
        return self.button.effect % {"node": self.node, **self.facts}


class Outcome(NamedTuple):
    """What the admin tells the operator, and the file that the browser gets, if any."""

    text: str
    file: BinaryIO | None = None
    filename: str = ""


class Dialog:
    """An operation's way to the operator. `raftctl` has a subclass for the terminal.

    This one is the admin's, whose operator has agreed already and sees only the result.
    """

    style = no_style()
    is_stdout_taken = False
    """Whether standard output carries a file, so that nothing else may go there."""

    def __init__(self) -> None:
        self.said: list[str] = []

    def say(self, text: str) -> None:
        """Tell a person something. `--json` leaves it out."""
        self.said.append(text)

    def warn(self, text: str, *, is_error: bool = False) -> None:
        """Tell a person something that is not part of the result, also with `--json`."""
        self.said.append(text)

    def report(self, result: object, indent: int | None = None) -> None:
        """Give the result to a program, which has asked for it with `--json`."""

    def confirm(self, question: str) -> None:
        """Raise `OperationAborted` unless the operator agrees."""

    def step(self, label: str) -> Progress:
        """Return the callback through which a long step reports `(done, total)`, in any unit."""
        return no_progress

    def begin(self, label: str) -> None:
        """Show that a long step runs, which cannot tell how far it is."""
        self.step(label)(0, 0)


class Operation:
    """One verb of `raftctl`. The class declares it, and an instance is one run of it."""

    verb: ClassVar[str]
    help: ClassVar[str]
    description: ClassVar[str | None] = None
    arguments: ClassVar[Sequence[Argument]] = ()
    """Those besides `--json`, `--database` and `--timeout`, which all verbs take."""
    works_on_replica: ClassVar[bool] = False
    needs_settings: ClassVar[bool] = True
    """False if it runs before the settings are complete, so that the checks would refuse it."""
    after_interrupt: ClassVar[str] = (
        "What was begun may still be done. To see it: manage.py raftctl status."
    )
    """What holds after Ctrl-C."""
    button: ClassVar[Button | None] = None

    def __init__(self, alias: str, dialog: Dialog, /, **options: Any) -> None:
        self.alias = alias
        """The database of `--database`, or else the default one."""
        self.dialog = dialog
        common = {"database": None, "json": False, "verbosity": 1, "asked_by": ""}
        parser = ArgumentParser()
        own = {each.dest: each.default for each in (a.add_to(parser) for a in self.arguments)}
        self.options = Namespace(**common | own | options)
        self.result: dict[str, Any] = {}
        """For an operation that gathers its result for `--json` step by step."""

    @property
    def aliases(self) -> list[str]:
        """The database of `--database`, or else all."""
        return [self.alias] if self.options.database else replicated_aliases()

    def part(self, kind: type[T], alias: str, **changes: Any) -> T:
        """Return an operation that is a step of this one, with these changes to the options."""
        return kind(alias, self.dialog, **vars(self.options) | changes)

    @property
    def for_all(self) -> str | None:
        """The arguments of `raftctl` that do for all databases what this run does for one.

        It is "" if there are none, and None if the run covers the whole site.
        """
        return f"{self.verb} --all" if EACH in self.arguments else None

    def run_in_terminal(self) -> None:
        """Carry it out for `raftctl`, and say so if that leaves databases out."""
        options, is_for_all = self.options, getattr(self.options, "all", False)
        if is_for_all and EACH in self.arguments:
            return self._run_for_each()
        others, command = len(replicated_aliases()) - 1, self.for_all
        is_partial = others and command is not None and not (is_for_all or options.database)
        if is_partial and options.verbosity >= 1:
            self.dialog.warn(
                f"This is the database {self.alias} alone, and the project replicates {others} "
                "more. " + (f"For all: manage.py raftctl {command}" if command else NAME_ANOTHER)
            )
        return self.run()

    def _run_for_each(self) -> None:
        """Run for each database that allows it, and then fail if one did not."""
        if self.options.database:
            raise UsageError(NOT_WITH_ALL)
        failures = []
        for alias in self.aliases:
            self.dialog.say(f"Database {alias}:")
            part = self.part(type(self), alias, database=alias)
            try:
                part.run()
            except (OperationAborted, ArchiveError) as refusal:
                failures.append(f"Database {alias}: {refusal}")
            self.result[alias] = part.result
        self.dialog.report(self.result)
        if failures:
            raise OperationAborted("\n".join(failures))

    def report(self, **result: object) -> None:
        """Give the result for `--json`. With `--all` it is a part of that of all databases."""
        self.result.update(result)
        if not self.options.all:
            self.dialog.report(self.result)

    def run(self) -> None:
        """Carry the operation out, or raise `OperationAborted`, `UsageError` or `Unreachable`.

        It checks its preconditions itself, since the cluster may have changed after an offer.
        """
        raise NotImplementedError

    def run_in_admin(self) -> Outcome:
        """Carry it out within a request. An operation that takes long overrides this to begin it."""
        self.run()
        return Outcome("\n".join(self.dialog.said))

    @classmethod
    def offers(cls, overview: Overview) -> Iterator[Offer]:
        """Yield an `offer()` for each use of the button that can work from this machine now."""
        yield from ()

    @classmethod
    def offer(cls, node: str = "", **facts: object) -> Offer:
        """Return the button for a member, or for the whole cluster."""
        assert cls.button is not None
        return Offer(cls.verb, node, cls.button, facts)
