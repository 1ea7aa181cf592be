"""The reference describes every command and each of its arguments."""

from __future__ import annotations

import re
from argparse import SUPPRESS, ArgumentParser

import pytest
from django.core.management import BaseCommand, load_command_class

from raftdjango.cli.catalog import COMMANDS, LOW_LEVEL
from raftdjango.cli.commands.low_level import FOR_ONE_MACHINE, raftctl_parser
from raftdjango.cli.parser import Parser
from raftdjango.management.commands.raftctl import SUBCOMMANDS
from raftdjango.ops.dialog import Dialog
from tests import ROOT

CLI_PAGE = (ROOT / "docs/ref/cli.md").read_text()
RAFTCTL_PAGE = (ROOT / "docs/ref/raftctl.md").read_text()
DJANGO_OPTIONS = set(BaseCommand().create_parser("manage.py", "example")._option_string_actions)
OWN_COMMANDS = [name for name, command in COMMANDS.items() if command not in LOW_LEVEL]


def sections(text: str, level: str) -> dict[str, str]:
    """Map each heading of a level, without its backticks, to the text up to the next one."""
    parts = re.split(rf"^{level} `?(.+?)`?$", text, flags=re.MULTILINE)
    return dict(zip(parts[1::2], parts[2::2], strict=True))


def options_in(text: str) -> set[str]:
    return set(re.findall(r"(?<=[`\[ ])--[\w-]+", text))


def options_in_tables(text: str) -> set[str]:
    """Return the options in the first column of a section's tables."""
    return options_in(" ".join(re.findall(r"^\|[^|]+", text, re.MULTILINE)))


def options_of(parser: ArgumentParser) -> set[str]:
    actions = [action for action in parser._actions if action.help != SUPPRESS]
    return {option for action in actions for option in action.option_strings} - {"-h", "--help"}


def names_in(text: str) -> set[str]:
    return set(re.findall(r"`([a-z][\w-]*)`", text))


def management_parser(name: str) -> ArgumentParser:
    return load_command_class("raftdjango", name).create_parser("manage.py", name)


def test_every_command_is_in_the_overview() -> None:
    overview = CLI_PAGE.partition("\n## ")[0]
    assert sorted(re.findall(r"\[`(\w+)`\]\(#\1\)", overview)) == sorted(OWN_COMMANDS)


@pytest.mark.parametrize("name", OWN_COMMANDS)
def test_every_option_of_a_command_is_in_its_table(name: str) -> None:
    parts = sections(CLI_PAGE, "##")
    options = options_of(Parser(COMMANDS[name]))
    assert options_in_tables(parts[name]) == options - options_in_tables(parts["Common options"])


def test_low_level_commands_are_listed() -> None:
    table, _, text = sections(CLI_PAGE, "##")["Low-level commands"].partition("\nIf the site")
    assert names_in(table) - {"raftctl"} == {command.name for command in LOW_LEVEL}
    assert names_in(text.partition("require")[0]) == FOR_ONE_MACHINE


def test_every_management_command_has_a_section() -> None:
    ours = {path.stem for path in (ROOT / "raftdjango/management/commands").glob("[a-z]*.py")}
    ours.remove("raftsite")  # This command only reports that it has been removed.
    assert sections(RAFTCTL_PAGE, "##").keys() == ours | {"dbshell"}


@pytest.mark.parametrize("name", ["raftnode", "raftfiles", "raftonce", "raftcerts"])
def test_every_option_of_a_management_command_is_in_its_table(name: str) -> None:
    documented = options_in_tables(sections(RAFTCTL_PAGE, "##")[name])
    assert documented == options_of(management_parser(name)) - DJANGO_OPTIONS


def raftctl_sections() -> dict[str, str]:
    return sections(sections(RAFTCTL_PAGE, "##")["raftctl"], "###")


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_argument_of_a_subcommand_is_documented(name: str) -> None:
    parts = raftctl_sections()
    # A simple subcommand has a row in a table instead of a section.
    row = re.search(rf"^\| `{name}[ `].*", parts["Members"] + parts["Repairs"], re.MULTILINE)
    text = row[0] if row else parts[name]
    parser = raftctl_parser(name)
    options = options_of(parser) - DJANGO_OPTIONS
    assert options <= options_in(text) | options_in_tables(parts["Common options"])
    assert options_in_tables(text) <= options
    for action in parser._actions:
        if not action.option_strings:
            assert re.search(rf"\b{str(action.metavar or action.dest).upper()}\b", text)


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_documented_scope_of_each_subcommand_matches_the_code(name: str) -> None:
    text = raftctl_sections()["Several databases and replicas"]
    operation = SUBCOMMANDS[name]("default", Dialog())
    for_one_database = names_in(text.partition("apply to one database:")[2].partition("\n")[0])
    assert (name in for_one_database) == (operation.command_for_all is not None)

    works_on_replica = operation.works_on_replica or not operation.needs_settings
    assert (name in names_in(text.partition("supports only")[2])) == works_on_replica
