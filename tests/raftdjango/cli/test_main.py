"""The help, the usage errors, and the command lines that the help and the manual show."""

import re
import shlex
import subprocess
import sys
from argparse import _SubParsersAction
from itertools import dropwhile

import pytest
from django.core.management import CommandError, call_command, load_command_class

from raftdjango import __version__
from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.main import main
from raftdjango.cli.parser import Parser
from raftdjango.management.commands import raftctl
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import UsageError
from tests import ROOT
from tests.raftdjango.cli.script import Result, parse

LAUNCHER = r"(?:python |(?:docker|podman|kubectl) [^`\n]*? )?"
ALL_HELP = """
import sys
sys.modules.update(fcntl=None, pwd=None, grp=None)  # As on Windows.
from raftdjango.cli import main
assert "django" not in sys.modules
for name in main.COMMANDS:
    try:
        main._dispatch([name, "--help"])
    except SystemExit as error:
        assert not error.code
"""
HELP_WITHOUT_PROJECT = """
import sys
from raftdjango.cli import main
for name in sys.argv[1:]:
    main._dispatch([name, "--help"])
assert sys.version_info < (3, 15) or "raftdjango.backends.sqlite3.base" not in sys.modules
"""


@pytest.fixture
def run(monkeypatch, capsys):
    def run(line):
        monkeypatch.setattr(sys, "argv", ["raftdjango", *shlex.split(line)])
        try:
            main()
        except SystemExit as error:
            return Result(error.code, *capsys.readouterr())
        return Result(0, *capsys.readouterr())

    return run


def management_parser(name):
    return load_command_class("raftdjango", name).create_parser("manage.py", name)


def split(line):
    return shlex.split(re.split(r" (?:[<>|]|&&) ", line)[0], comments=True)


def parse_line(line):
    """Parse a command line, and then the arguments that it passes to our management commands."""
    program, *words = split(line)
    if program == "raftdjango":
        options = parse(*words)
        if words[0] != "manage":
            return
        words = options.command
    name, *arguments = words[1:] if words[0] == "--" else words
    if name == "raftctl":
        raftctl.parse(arguments)
    elif name.startswith("raft"):
        management_parser(name).parse_args(arguments)


def management_parsers(words):
    """Return the parsers of the management command and subcommand in `words`, if they are ours."""
    words = list(dropwhile(lambda word: not word.startswith("raft"), words))
    if not words:
        return []
    parser = management_parser(words[0])
    if words[0] == "raftctl" and words[1:] and words[1][0].islower():
        return [Parser(COMMANDS[words[1]])]
    subparsers = [action for action in parser._actions if isinstance(action, _SubParsersAction)]
    if subparsers and words[1:] and words[1][0].islower():
        return [parser, subparsers[0].choices[words[1]]]
    return [parser]


def check_mention(span):
    """Check the names in a code span, which unlike a command line may be incomplete."""
    program, name, *words = split(span)
    if program != "raftdjango":
        parsers = management_parsers([name, *words])
    elif name == "manage":
        if not (parsers := management_parsers(words)):
            return  # The command is Django's or the project's.
        parsers.append(Parser(COMMANDS[name]))
    else:
        parsers = [Parser(COMMANDS[name])]
    known = {option for parser in parsers for option in parser._option_string_actions}
    unknown = {word.partition("=")[0] for word in words if re.match(r"--\w", word)} - known
    assert not unknown


def find_failures(pattern, check):
    """Check each match in the manual. Return the number of matches and the errors."""
    count = 0
    failures = []
    for page in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]:
        text = page.read_text().replace("\\\n", "")
        for command in re.findall(pattern, text, re.MULTILINE):
            count += 1
            try:
                check(command)
            except (AssertionError, CommandError, ImportError, KeyError, UsageError) as error:
                failures.append(f"{page.relative_to(ROOT)}: {command}: {error!r}")
    return count, failures


def test_overview_is_short_and_names_every_command(run):
    status, text, _ = run("--help")
    assert status == 0
    others = re.findall(r"[\w-]+", text.partition("More:")[2].partition("For examples")[0])
    assert sorted([*re.findall(r"^  (\w+) ", text, re.MULTILINE), *others]) == sorted(COMMANDS)
    for name in ("recover", "verify", "stop", "start", "restart"):
        assert COMMANDS[name].summary in text
    assert len(text.splitlines()) <= 30
    assert max(map(len, text.splitlines())) < 80


def test_version(run):
    assert run("--version") == (0, f"raftdjango {__version__}\n", "")


def test_help_needs_neither_settings_nor_unix():
    subprocess.run(
        [sys.executable, "-c", ALL_HELP], env={}, cwd=ROOT, check=True, stdout=subprocess.DEVNULL
    )


@pytest.mark.parametrize("name", COMMANDS)
def test_help_starts_with_valid_examples(run, name):
    result = run(f"{name} --help")
    assert result == run(f"help {name}")
    assert result.stdout.startswith(f"examples:\n  raftdjango {name}")
    for example in COMMANDS[name].load().examples:
        parse_line(example)


def test_raftctl_explains_a_command_too(run, capsys):
    expected = run("help restore").stdout
    call_command("raftctl", "help", "restore")
    assert capsys.readouterr().out == expected


def test_help_is_the_same_without_a_project(run, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    names = [name for name, entry in COMMANDS.items() if not entry.is_light]
    command = [sys.executable, "-c", HELP_WITHOUT_PROJECT, *names]
    text = subprocess.check_output(command, env={}, cwd=ROOT, text=True)
    assert text == "".join(run(f"{name} --help").stdout for name in names)


def test_help_of_a_nodes_command_needs_no_project():
    command = [sys.executable, "-m", "raftdjango", "set-aside", "--help"]
    text = subprocess.check_output(command, env={}, cwd=ROOT, text=True)
    assert all(f"\n  {option}" in text for option in ("--only", "--json", "--node", "--local"))
    assert "--pythonpath" not in text


def test_a_usage_error_needs_no_project(tmp_path):
    command = [sys.executable, "-m", "raftdjango", "set-aside", "--onyl", "log"]
    environment = {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 2
    assert "Did you mean --only?" in result.stderr


@pytest.mark.parametrize("name", ["members", "transfer", "remove", "verify", "recover", "vacuum"])
def test_help_says_which_databases_a_command_applies_to(name):
    parser = Parser(COMMANDS[name])
    covers_all = parser.command("default", Dialog()).command_for_all is None
    assert (" all " in parser._option_string_actions["--database"].help) == covers_all


def test_command_lines_in_the_manual_are_valid():
    command = rf"raftdjango (?:{'|'.join(COMMANDS)})\b|manage\.py raft"
    # A line with brackets is a synopsis.
    count, failures = find_failures(rf"^ *(?:\$ )?{LAUNCHER}((?:{command})[^\[\n]*)$", parse_line)
    assert count > 20
    assert not failures, "\n".join(failures)


def test_commands_in_the_manuals_sentences_exist():
    pattern = rf"`{LAUNCHER}((?:raftdjango [a-z]|manage\.py raft)[^`\n]*)`"
    count, failures = find_failures(pattern, check_mention)
    assert count > 20
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize(
    "line", ["raftdjango verify --yes", "raftdjango manage raftfiles export --yes"]
)
def test_the_checks_of_the_manual_notice_a_wrong_argument(line):
    with pytest.raises((CommandError, UsageError)):
        parse_line(line)
    with pytest.raises(AssertionError):
        check_mention(line)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("", "Usage: raftdjango COMMAND"),
        ("depoly", "Did you mean 'deploy'?"),
        ("log", "Did you mean 'logs'?"),
        ("shell", "Did you mean 'manage shell'?"),
        ("clearsessions", "put 'manage' in front"),
        ("--local status", "Put the command first, and --local after it."),
        ("logs --folow", "Did you mean --follow?"),
        ("releases --json", "unexpected argument '--json'"),
        ("manage", "Specify the management command"),
    ],
)
def test_wrong_command_line_gets_advice(run, line, advice):
    status, stdout, stderr = run(line)
    assert (status, stdout) == (2, "")
    assert advice in stderr


@pytest.mark.parametrize("option", ["--site=staging", "--settings=mysite.staging", "--node=n2"])
def test_misplaced_option_does_not_send_a_command_elsewhere(option):
    with pytest.raises(UsageError, match="before 'flush'"):
        parse("manage", "flush", option)
    assert parse("manage", option, "flush").command == ["flush"]
    assert parse("manage", "--", "flush", option).command[-2:] == ["flush", option]
