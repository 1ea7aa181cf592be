"""The reference describes every command and each of its arguments."""

from __future__ import annotations

import re
from argparse import SUPPRESS, ArgumentParser

import pytest
from django.core.management import BaseCommand, load_command_class

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.operation import Operation
from raftdjango.cli.parser import Parser
from raftdjango.ops.dialog import Dialog
from raftdjango.utils.advice import FOR_ONE_MACHINE
from tests import ROOT

CLI_PAGE = (ROOT / "docs/ref/cli.md").read_text()
MANAGEMENT_PAGE = (ROOT / "docs/ref/management.md").read_text()
DJANGO_OPTIONS = set(BaseCommand().create_parser("manage.py", "example")._option_string_actions)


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
    assert sorted(re.findall(r"\[`([\w-]+)`\]\(#\1\)", overview)) == sorted(COMMANDS)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_of_a_command_is_in_its_table(name: str) -> None:
    parts = sections(CLI_PAGE, "##")
    options = options_of(Parser(COMMANDS[name]))
    documented = options_in_tables(parts[name])
    assert documented <= options
    assert options - options_in_tables(parts["Common options"]) - {"--settings"} <= documented


def common_section(title: str) -> str:
    return sections(sections(CLI_PAGE, "##")["Common options"], "###")[title]


def test_the_commands_that_stop_a_machine_are_listed() -> None:
    text = common_section("Commands that stop a machine")
    assert names_in(text.partition("act on")[0]) == FOR_ONE_MACHINE


def test_every_management_command_has_a_section() -> None:
    ours = {path.stem for path in (ROOT / "raftdjango/management/commands").glob("[a-z]*.py")}
    ours.remove("raftsite")  # This command only reports that it has been removed.
    assert sections(MANAGEMENT_PAGE, "##").keys() == ours | {"dbshell"}


@pytest.mark.parametrize("name", ["raftnode", "raftfiles", "raftonce", "raftcerts"])
def test_every_option_of_a_management_command_is_in_its_table(name: str) -> None:
    documented = options_in_tables(sections(MANAGEMENT_PAGE, "##")[name])
    assert documented == options_of(management_parser(name)) - DJANGO_OPTIONS


@pytest.mark.parametrize("name", [name for name, entry in COMMANDS.items() if entry.works_locally])
def test_documented_scope_of_each_operation_matches_the_code(name: str) -> None:
    command = COMMANDS[name].load()
    if not issubclass(command, Operation):
        return
    text = common_section("Several databases and replicas")
    for_one_database = names_in(text.partition("apply to one database:")[2].partition("\n")[0])
    if name not in {"backup", "restore"}:  # Their arguments select the databases.
        covers_all = command("default", Dialog()).command_for_all is None
        assert (name in for_one_database) != covers_all

    works_on_replica = command.works_on_replica or not command.needs_settings
    assert (name in names_in(text.partition("supports only")[2])) == works_on_replica
