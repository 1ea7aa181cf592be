"""Every spelling of a command gives its words the same meaning."""

import os
import shlex
from argparse import REMAINDER
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest
from django.core.management import call_command

from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.context import Context
from raftdjango.cli.parser import Parser, split_target
from raftdjango.formats.wire import relay
from raftdjango.ops.errors import UsageError
from tests.raftdjango.cli.script import parse, start_locally

# `manage --local` starts the management command itself.
NAMES = [name for name, entry in COMMANDS.items() if entry.works_locally and name != "manage"]
ABOUT_THE_TARGET = {"site", "machine", "local", "trust_new_hosts", "is_raftctl"}


def command_lines(name):
    """Yield the command's examples, and each example with every option that it accepts."""
    parser = Parser(COMMANDS[name])
    options = [
        [option] if action.nargs == 0 else [option, str(next(iter(action.choices or [7])))]
        for action in parser._actions
        for option in action.option_strings
        if action.dest != "help" and action.nargs != REMAINDER
    ]
    for example in parser.command.examples:
        words = shlex.split(example.partition(" > ")[0])[2:]
        for extra in ([], *options):
            _, own_words = split_target(parser.entry, [*words, *extra])
            if extra and own_words[-len(extra) :] != extra:
                continue
            with suppress(UsageError):
                parser.parse(own_words)
                yield own_words


def received(name, arguments, variables=()):
    """Return the options with which `manage.py` runs a command."""
    with (
        mock.patch.dict(os.environ, variables),
        mock.patch.object(COMMANDS[name].load(), "run_here") as run,
    ):
        call_command(*arguments)
    return run.call_args.args[0]


def meaning(options):
    ignored = {"words", *ABOUT_THE_TARGET}
    return {key: value for key, value in vars(options).items() if key not in ignored}


def sent(name, words):
    """Return the arguments of `raftctl` that the developer's computer sends by default."""
    context = Context(COMMANDS[name].load(), parse(name, *words), mock.Mock())
    context.session = mock.Mock()
    with mock.patch("raftdjango.hosting.over_ssh.relay.run_raftctl") as run:
        context.send(mock.Mock())
    return run.call_args.args[2]


@pytest.mark.parametrize("name", NAMES)
def test_all_spellings_parse_to_the_same_value(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("manage.py").touch()
    lines = list(command_lines(name))
    assert lines
    for words in lines:
        expected = meaning(parse(name, *words))
        assert meaning(received(name, ["raftctl", name, *words])) == expected
        assert meaning(received(name, *start_locally(name, "--local", *words))) == expected
        if COMMANDS[name].uses_ssh:
            arguments = sent(name, ["--site", "staging", *words, "--trust-new-hosts"])
            assert arguments == [name, *words]
            options = received(name, ["raftctl", *arguments], {relay.VARIABLE: "1"})
            assert meaning(options) == expected


def test_the_catalog_and_the_classes_agree():
    assert all(entry.load().name == name for name, entry in COMMANDS.items())


@pytest.mark.parametrize("line", ["recover --yes", "vacuum", "resync"])
def test_a_command_for_one_machine_never_chooses_that_machine(line):
    name, *words = line.split()
    command = COMMANDS[name].load()
    options = parse(name, *words)
    context = Context(command, options, mock.Mock())
    context.session = mock.Mock(nodes=["n1", "n2"])
    with pytest.raises(UsageError, match="from: n1, n2"):
        command.run_on_site(options, context)
