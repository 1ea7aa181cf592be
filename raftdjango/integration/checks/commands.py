"""System checks for other apps' management commands that conflict with raftdjango's."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.checks import register

from raftdjango.conf import OPERATOR_COMMANDS, replicated_aliases
from raftdjango.integration.checks.messages import error, warning
from raftdjango.integration.patches.commands import (
    EXTENDED_COMMANDS,
    command_class,
    extends_django,
    find_other_app,
)

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register("raftdjango")
def check_commands(**kwargs: Any) -> list[CheckMessage]:
    """Report other apps' commands that conflict with raftdjango's commands (W095, W096)."""
    if not replicated_aliases():
        return []
    messages = []
    for name, own_app in EXTENDED_COMMANDS.items():
        if not apps.is_installed(own_app):
            continue
        other_app = find_other_app(name)
        if other_app is not None and (conflict := _check_override(name, other_app)) is not None:
            messages.append(conflict)
    for name in OPERATOR_COMMANDS:
        if (other_app := find_other_app(name)) is not None:
            message = (
                f"The {name} command in {other_app!r} is ignored because that name is reserved by "
                "raftdjango."
            )
            messages.append(warning("W096", message, f"Rename the command in {other_app!r}."))
    return messages


def _check_override(name: str, other_app: str) -> CheckMessage | None:
    """Return a message if an app's command cannot be combined with raftdjango's command `name`."""
    try:
        other_class = command_class(other_app, name)
        if not extends_django(other_class, name):
            return _not_a_subclass(name, other_app)
        parser = other_class().create_parser("manage.py", name)
    except Exception as reason:  # One broken command must not prevent other commands from running.
        return warning(
            "W095",
            f"The {name} command in {other_app!r} could not be loaded: {reason!r}.",
            f"'manage.py {name}' will fail until this error is fixed.",
        )
    if name == "flush" and parser.get_default("all_databases") is None:
        return warning(
            "W095",
            f"The flush command in {other_app!r} defines its own --all option, which overrides "
            "raftdjango's option of the same name.",
            "Rename the option, or flush each database separately with --database.",
        )
    return None


def _not_a_subclass(name: str, other_app: str) -> CheckMessage:
    """Return the message for an app's command that does not subclass the built-in command."""
    own_app = EXTENDED_COMMANDS[name]
    app_names = [config.name for config in apps.get_app_configs()]
    base_class = f"django.core.management.commands.{name}.Command"
    if app_names.index(own_app) < app_names.index(other_app):
        return warning(
            "W095",
            f"The {name} command in {other_app!r} is not a subclass of Django's command, so "
            f"raftdjango's {name} command is used instead.",
            f"Make the command a subclass of {base_class}, or rename it.",
        )
    message = (
        f"The {name} command in {other_app!r} is not a subclass of Django's command, so it runs "
        "without the safeguards that raftdjango adds."
    )
    if name == "migrate":
        message += (
            " If several machines run the command at the same time, a migration may be applied "
            "twice."
        )
    return error(
        "W095",
        message,
        f"Make the command a subclass of {base_class}, or list {own_app!r} before {other_app!r} "
        "in INSTALLED_APPS.",
    )
