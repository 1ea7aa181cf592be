"""The base class of all commands. This module can be imported without settings."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, ClassVar

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from collections.abc import Sequence

    from raftdjango.cli.arguments import Argument
    from raftdjango.cli.context import Context
    from raftdjango.ops.dialog import Dialog


class Command:
    """The grammar of one command, and what the command does on each kind of computer.

    Besides its own arguments, a command finds these values in its options:

    words       the arguments as typed, without the options that say where the command runs
    machine     the value of `--node`
    site        the value of `--site`
    is_raftctl  whether the command was typed as `manage.py raftctl`. Use this only for a command
                line to which the two spellings gave different meanings in release 0.9.
    """

    name: ClassVar[str]
    examples: ClassVar[Sequence[str]]
    """The command lines with which the help starts."""
    description: ClassVar[str] = ""
    """The paragraphs that follow the examples. The default is the summary in the catalog."""
    arguments: ClassVar[Sequence[Argument]] = ()
    accepts_node: ClassVar[bool] = True
    """Whether `--node` can select the machine."""
    wraps_command: ClassVar[bool] = False
    """Whether all words from the first positional argument on belong to another command."""
    needs_settings: ClassVar[bool] = True
    """Whether a node needs complete settings. If False, system checks are skipped."""
    works_with_previous_release: ClassVar[bool] = False
    """Whether a machine that has not been upgraded yet understands what `context.send()` sends."""
    interrupt_message: ClassVar[str] = ""
    """What the operator needs to know after pressing Ctrl-C."""

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        """Add the command's own arguments. Override this method to add groups."""
        for argument in cls.arguments:
            argument.add_to(parser)

    @classmethod
    def check(cls, options: Namespace) -> None:
        """Raise `UsageError` if the options contradict each other. Don't read the settings."""

    @classmethod
    def run_alone(cls, options: Namespace) -> None:
        """Run a command that needs no project, or that loads the project itself."""
        raise NotImplementedError

    @classmethod
    def run_here(cls, options: Namespace, dialog: Dialog) -> None:
        """Run the command on this machine's own node or databases."""
        raise NotImplementedError

    @classmethod
    def run_on_site(cls, options: Namespace, context: Context) -> None:
        """Run the command on a deployed site, from the developer's computer."""
        context.run_on_machine()

    @classmethod
    def prepare_local(cls, options: Namespace) -> list[str] | None:
        """Prepare a light command for `--local`, before the process gives up root's privileges.

        Return the arguments of `manage.py`, or None to pass the command line to `raftctl`.
        """
        return None


class Origin:
    """Where the operator has typed the command. Commands run in the directory of `manage.py`."""

    VARIABLE = "RAFTDJANGO_TYPED_IN"
    """Passes the directory from the console script to `manage.py`."""
    directory: ClassVar[Path | None] = None


def local_path(text: str) -> Path:
    """Return the absolute form of a path that the operator has typed."""
    path = Path(text).expanduser()
    return Origin.directory / path if Origin.directory else path.absolute()
