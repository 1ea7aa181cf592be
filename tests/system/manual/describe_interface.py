"""A program that prints the settings, commands, routes and metrics of raftdjango.

Each line describes one feature that a project or a script can rely on, if the manual shows it.
"""

from __future__ import annotations

import argparse
import dataclasses
import re
import sys
from collections.abc import Iterator

import django
from django.conf import settings
from django.core.management import BaseCommand, get_commands, load_command_class

OWN_COMMANDS = "raft"
"""The prefix of raftdjango's own commands.

Its other commands only extend Django's commands, whose options depend on the Django version.
"""


def setting_lines() -> Iterator[str]:
    from raftdjango.conf import Settings
    from raftdjango.settings.deploy import RULES

    yield from (f"deploy-key {key}" for key in RULES)
    for field in dataclasses.fields(Settings):
        yield f"setting {field.name.upper()}"
        if isinstance(field.default, int | float | str):
            yield f"setting {field.name.upper()} defaults to {field.default!r}"


def parser_lines(name: str, parser: argparse.ArgumentParser, djangos: set[str]) -> Iterator[str]:
    from raftdjango.cli.removed import Removed

    positions = [action for action in parser._actions if not action.option_strings]
    if any(isinstance(action, Removed) for action in positions):
        return
    yield f"command {name}"
    arguments = {action: f"ARGUMENT{number}" for number, action in enumerate(positions, 1)}
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for verb, of_verb in action.choices.items():
                yield from parser_lines(f"{name} {verb}", of_verb, djangos)
            continue
        if isinstance(action, Removed):
            continue
        for spelling in set(action.option_strings or [arguments[action]]) - djangos:
            line = f"command {name} {spelling}"
            yield line + " VALUE" * (bool(action.option_strings) and action.nargs != 0)
            yield from (f"{line} {choice}" for choice in action.choices or ())
            if action.nargs in ("*", "+") or isinstance(action, argparse._AppendAction):
                yield f"{line} takes several"
            if action.required and action.nargs != "*":
                yield f"{line} is required"


def command_lines() -> Iterator[str]:
    djangos = set(BaseCommand().create_parser("", "")._option_string_actions)
    for name, app in get_commands().items():
        if app == "raftdjango" and name.startswith(OWN_COMMANDS):
            parser = load_command_class(app, name).create_parser("manage.py", name)
            yield from parser_lines(name, parser, djangos)


def console_script_lines() -> Iterator[str]:
    from raftdjango.cli.catalog import COMMANDS
    from raftdjango.cli.parser import Parser

    for name, command in COMMANDS.items():
        yield from parser_lines(f"raftdjango {name}", Parser(command), {"-h", "--help"})
        # This script also describes release 0.9, whose `raftctl` has subparsers instead.
        if (
            hasattr(command, "runs")
            and name != "manage"
            and (command.works_locally or name == "help")
        ):
            yield from parser_lines(f"raftctl {name}", Parser(command), {"-h", "--help"})


def route_lines() -> Iterator[str]:
    from raftdjango.ops.api.urls import urlpatterns

    for route in urlpatterns:
        path = re.sub(r"<.*?>", "*", str(route.pattern))
        methods = [
            method for method in ("get", "post") if hasattr(route.callback.view_class, method)
        ]
        yield from (f"route {method.upper()} /{path}" for method in methods)


def metric_lines() -> Iterator[str]:
    from raftdjango.ops.api import metrics

    deprecated = getattr(metrics, "DEPRECATED", ())  # This script also describes release 0.9.
    for metric in (*metrics.METRICS, *deprecated, *metrics.SITE, *metrics.QUEUES):
        yield f"metric raftdjango_{metric.name}"
    yield f"metric raftdjango_{metrics.CERTIFICATE.name}"


if __name__ == "__main__":
    apps = ["django.contrib.auth", "django.contrib.contenttypes", "rest_framework", "raftdjango"]
    settings.configure(INSTALLED_APPS=apps)
    django.setup()
    sources = (setting_lines, command_lines, console_script_lines, route_lines, metric_lines)
    lines = {line for source in sources for line in source()}
    sys.stdout.writelines(f"{line}\n" for line in sorted(lines))
