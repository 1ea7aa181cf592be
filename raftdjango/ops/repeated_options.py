"""Prevents a repeated option from silently overriding its earlier value, as argparse allows."""

from __future__ import annotations

from argparse import Action, ArgumentError
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace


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
    """Make conflicting values an error, for the options that are added to a parser from now on."""
    parser.register("action", None, _StoreOnce)
