"""Patches Django so that no guarantee of ours depends on which management command wins.

Of several commands with the same name, Django runs only the one of the app that is listed first.
That would silently drop either raftdjango's `migrate`, with its lock, or the other app's. Instead:

* `choosing_app` loads the other app's class, wherever that app is listed.
* `adding_guarantees` mixes our class into every instance of Django's command, whatever its name.

Our class comes first in the method resolution order, so it also encloses whatever the app's
`handle()` does. `checks/commands.py` reports the commands that cannot be combined.
"""

from __future__ import annotations

import functools
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core import management

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.base import BaseCommand

OPERATOR_COMMANDS = ("raftcerts", "raftctl", "raftfiles", "raftnode")
"""The commands that no other app can replace."""
EXTENDED_COMMANDS = {
    **dict.fromkeys(("dumpdata", "flush", "loaddata", "migrate"), "raftdjango"),
    **dict.fromkeys(("showmigrations", "sqlflush", "sqlmigrate"), "raftdjango.shards"),
}
"""The commands of Django that raftdjango extends, each with the app that has the subclass."""


def other_app_with(name: str) -> str | None:
    """Return the first installed app that has this command and is not one of raftdjango's."""
    for config in apps.get_app_configs():
        is_ours = config.name in EXTENDED_COMMANDS.values()
        if not is_ours and name in management.find_commands(str(Path(config.path, "management"))):
            return config.name
    return None


def command_class(app_name: str, name: str) -> type[BaseCommand]:
    """Import an app's command, and return its class."""
    kind: type[BaseCommand] = import_module(f"{app_name}.management.commands.{name}").Command
    return kind


def extends_django(kind: type[BaseCommand], name: str) -> bool:
    """Return whether a class derives from Django's command of that name, without importing it."""
    module = f"django.core.management.commands.{name}"
    return any(base.__module__ == module for base in kind.__mro__)


def choosing_app(load: Callable[[str, str], BaseCommand]) -> Callable[[str, str], BaseCommand]:
    """Wrap `load_command_class`."""

    @functools.wraps(load)
    def load_chosen(app_name: str, name: str) -> BaseCommand:
        if name in OPERATOR_COMMANDS and apps.is_installed("raftdjango"):
            return load("raftdjango", name)
        if app_name == EXTENDED_COMMANDS.get(name):
            other = other_app_with(name)
            if other is not None and extends_django(command_class(other, name), name):
                return load(other, name)
        return load(app_name, name)

    return load_chosen


def adding_guarantees(initialize: Callable[..., None]) -> Callable[..., None]:
    """Wrap `BaseCommand.__init__`."""

    @functools.wraps(initialize)
    def initialize_combined(self: BaseCommand, /, *args: Any, **kwargs: Any) -> None:
        kind: Any = type(self)
        for name, app_name in EXTENDED_COMMANDS.items():
            if extends_django(kind, name) and apps.is_installed(app_name):
                kind = self.__class__ = _combined(kind, name)
        initialize(self, *args, **kwargs)

    return initialize_combined


@functools.cache
def _combined(theirs: Any, name: str) -> Any:
    """Return a class that has the behavior of both `theirs` and our command of that name."""
    module = import_module(f"{EXTENDED_COMMANDS[name]}.management.commands.{name}")
    ours = module.Command
    if issubclass(theirs, ours):
        return theirs
    if issubclass(ours, theirs):
        return ours
    innermost = (module.Innermost,) if hasattr(module, "Innermost") else ()
    return type(theirs.__name__, (ours, theirs, *innermost), {"__module__": theirs.__module__})
