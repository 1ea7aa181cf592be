"""Pass a command line to the parser that would receive it, without running the command."""

import shlex
from functools import cache
from itertools import pairwise

from django.core.management import get_commands, load_command_class

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.parser import Parser
from raftdjango.conf import OPERATOR_COMMANDS
from raftdjango.management.commands import raftctl

WAGTAIL_COMMANDS = {"fixtree", "rebuild_references_index"}
VALID_VALUES = {"--database": "default", "--follow": "https://n1.example.com:7001"}
"""The parsers compare the values of these options with the project, or reject placeholders."""


def check_line(line, *, in_container=False):
    """Raise an exception unless the program accepts the line."""
    match _with_valid_values(shlex.split(line)):
        case ["raftdjango", name, "--help"]:
            assert name in COMMANDS or name in OPERATOR_COMMANDS
        case ["manage.py", name, *_, "--help"]:
            assert name in get_commands()
        case ["raftdjango", name, *words]:
            _check_script(COMMANDS[name], words, in_container)
        case ["manage.py", *words]:
            _check_manage(words)
        case _:
            raise AssertionError(f"The program is unknown: {line}")


def _with_valid_values(words):
    return [words[0], *(VALID_VALUES.get(option, word) for option, word in pairwise(words))]


def _check_script(entry, words, in_container):
    options = Parser(entry).parse(words)
    if entry.uses_ssh and (in_container or options.local):
        assert entry.works_locally, "The command needs SSH."
        assert not options.machine or getattr(options, "undo", None)
    if entry.name == "manage":
        assert not (in_container and options.detach)
        _check_manage([word for word in options.command if word != "--"])


def _check_manage(words):
    name, *arguments = words
    if name in WAGTAIL_COMMANDS:
        return
    options = _manage_parser(name).parse_args(arguments)
    if name == "raftctl":
        raftctl.parse(options.args)


@cache
def _manage_parser(name):
    return load_command_class(get_commands()[name], name).create_parser("manage.py", name)
