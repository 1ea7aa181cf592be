"""Reports management commands of other apps that cannot be combined with raftdjango's."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.checks import register

from raftdjango.checks.messages import warning
from raftdjango.conf import replicated_aliases
from raftdjango.patches.commands import (
    EXTENDED_COMMANDS,
    OPERATOR_COMMANDS,
    command_class,
    extends_django,
    other_app_with,
)

if TYPE_CHECKING:
    from django.core.checks import CheckMessage


@register("raftdjango")
def check_commands(**kwargs: Any) -> list[CheckMessage]:
    """Name each command that clashes with one of Django's (W095) or of the operator's (W096)."""
    if not replicated_aliases():
        return []
    found = []
    for name, own_app in EXTENDED_COMMANDS.items():
        other = other_app_with(name) if apps.is_installed(own_app) else None
        if other is not None and (clash := _clash(name, other)) is not None:
            found.append(clash)
    for name in OPERATOR_COMMANDS:
        if (other := other_app_with(name)) is not None:
            message = (
                f"The command {name} of {other} is ignored, because raftdjango needs its name."
            )
            found.append(warning("W096", message, f"Rename the command of {other}."))
    return found


def _clash(name: str, other: str) -> CheckMessage | None:
    try:
        kind = command_class(other, name)
        if not extends_django(kind, name):
            return _not_a_subclass(name, other)
        parser = kind().create_parser("manage.py", name)
    except Exception as error:  # A check must not stop the commands that do not use this class.
        message = f"The command {name} of {other} cannot be loaded: {error!r}."
        return warning("W095", message, f"Fix that error. Until then, manage.py {name} fails.")
    if name == "flush" and parser.get_default("all_databases") is None:
        return warning(
            "W095",
            f"The command flush of {other} has its own option --all, which hides raftdjango's.",
            "Rename that option, or flush each database with --database.",
        )
    return None


def _not_a_subclass(name: str, other: str) -> CheckMessage:
    own_app = EXTENDED_COMMANDS[name]
    order = [config.name for config in apps.get_app_configs()]
    hint = f"Derive it from django.core.management.commands.{name}.Command"
    if order.index(own_app) < order.index(other):
        effect = f"raftdjango's {name} runs instead of it"
        hint += ", or rename it."
    else:
        effect = f"it runs without the guarantees of raftdjango's {name}"
        if name == "migrate":
            effect += ": if several machines run it at once, a migration may be applied twice"
        hint += f", or list {own_app!r} before {other!r} in INSTALLED_APPS."
    message = f"The command {name} of {other} is not a subclass of Django's, so {effect}."
    return warning("W095", message, hint)
