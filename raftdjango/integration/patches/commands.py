"""Patches that combine raftdjango's management commands with other apps' overrides.

If several apps define a command with the same name, Django runs only the command from the app that
is listed first in `INSTALLED_APPS`. For `migrate`, this would silently disable either the other
app's changes or raftdjango's migration lock. Two patches ensure that both commands take effect:

* `prefer_app_command` loads the other app's class regardless of the order of `INSTALLED_APPS`.
* `mix_in_extensions` mixes raftdjango's class into every instance of Django's command, including
  subclasses that are registered under a different name.

raftdjango's class comes first in the method resolution order, so it wraps everything that the other
app's `handle()` does. Commands that cannot be combined are reported by `checks/commands.py`.
"""

from __future__ import annotations

import functools
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core import management

from raftdjango.conf import OPERATOR_COMMANDS

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.base import BaseCommand

EXTENDED_COMMANDS = {
    **dict.fromkeys(("dumpdata", "flush", "loaddata", "migrate"), "raftdjango"),
    **dict.fromkeys(("showmigrations", "sqlflush", "sqlmigrate"), "raftdjango.shards"),
}
"""Maps each Django command that raftdjango extends to the app that defines the subclass."""


def find_other_app(name: str) -> str | None:
    """Return the first installed app outside raftdjango that defines this command, or None."""
    for config in apps.get_app_configs():
        if config.name in EXTENDED_COMMANDS.values():
            continue
        if name in management.find_commands(str(Path(config.path, "management"))):
            return config.name
    return None


def command_class(app_name: str, name: str) -> type[BaseCommand]:
    """Import an app's management command and return its class."""
    cls: type[BaseCommand] = import_module(f"{app_name}.management.commands.{name}").Command
    return cls


def extends_django(cls: type[BaseCommand], name: str) -> bool:
    """Return whether a class is, or inherits from, Django's built-in command with this name.

    Module names are compared to avoid importing Django's command.
    """
    module = f"django.core.management.commands.{name}"
    return any(base.__module__ == module for base in cls.__mro__)


def prefer_app_command(
    load: Callable[[str, str], BaseCommand],
) -> Callable[[str, str], BaseCommand]:
    """Wrap `load_command_class()` to prefer another app's subclass of an extended command.

    Operator commands are always loaded from raftdjango.
    """

    @functools.wraps(load)
    def wrapper(app_name: str, name: str) -> BaseCommand:
        if name in OPERATOR_COMMANDS and apps.is_installed("raftdjango"):
            return load("raftdjango", name)
        if app_name == EXTENDED_COMMANDS.get(name):
            other_app = find_other_app(name)
            if other_app is not None and extends_django(command_class(other_app, name), name):
                return load(other_app, name)
        return load(app_name, name)

    return wrapper


def mix_in_extensions(init: Callable[..., None]) -> Callable[..., None]:
    """Wrap `BaseCommand.__init__()` to mix raftdjango's subclass into each extended command."""

    @functools.wraps(init)
    def wrapper(self: BaseCommand, /, *args: Any, **kwargs: Any) -> None:
        cls: Any = type(self)
        for name, app_name in EXTENDED_COMMANDS.items():
            if extends_django(cls, name) and apps.is_installed(app_name):
                cls = _combined_class(cls, name)
                self.__class__ = cls
        init(self, *args, **kwargs)

    return wrapper


@functools.cache
def _combined_class(other_class: Any, name: str) -> Any:
    """Return a class that inherits from both `other_class` and raftdjango's command `name`."""
    module = import_module(f"{EXTENDED_COMMANDS[name]}.management.commands.{name}")
    own_class = module.Command
    if issubclass(other_class, own_class):
        return other_class
    if issubclass(own_class, other_class):
        return own_class
    bases = [own_class, other_class]
    # The optional `Innermost` class runs between the other app's code and Django's command.
    if hasattr(module, "Innermost"):
        bases.append(module.Innermost)
    return type(other_class.__name__, tuple(bases), {"__module__": other_class.__module__})
