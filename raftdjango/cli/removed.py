"""The errors for the commands and options that raftdjango no longer has."""

from __future__ import annotations

from argparse import SUPPRESS, Action, ArgumentParser
from typing import Any, NoReturn

from raftdjango.utils.advice import UPGRADE_STEPS


class Removed(Action):
    """Fails while the command line is parsed, before anything else can be reported."""

    def __call__(self, parser: ArgumentParser, *args: Any, **kwargs: Any) -> NoReturn:
        parser.error(self.const)


def describe_replaced(name: str, replacement: str) -> str:
    """Return the error for a removed command."""
    return (
        f"'{name}' has been removed. Use '{replacement}' instead. Some of its options and "
        f"defaults differ, so follow {UPGRADE_STEPS}."
    )


def reject_command(parser: ArgumentParser, message: str) -> None:
    """Make a parser fail with a message, whatever its arguments are."""
    parser.add_argument("arguments", nargs="*", action=Removed, const=message, help=SUPPRESS)
