"""The help, the usage errors, and the command lines that the help and the manual show."""

import re
import shlex
import subprocess
import sys

import pytest

from raftdjango import __version__
from raftdjango.cli.catalog import COMMANDS
from raftdjango.cli.main import main
from raftdjango.cli.parser import Parser
from raftdjango.ops.errors import UsageError
from tests import ROOT
from tests.raftdjango.cli.script import Result, parse

ALL_HELP = """
import sys
sys.modules.update(fcntl=None, pwd=None, grp=None)  # As on Windows.
from raftdjango.cli.main import COMMANDS, Parser
assert "django" not in sys.modules
for command in COMMANDS.values():
    Parser(command).format_help()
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


def parse_line(line):
    return parse(*shlex.split(re.split(r" [<>|] ", line)[0], comments=True)[1:])


def test_overview_fits_on_one_screen(run):
    status, text, _ = run("--help")
    assert status == 0
    others = re.findall(r"[\w-]+", text.partition("More:")[2].partition("For examples")[0])
    assert sorted([*re.findall(r"^  (\w+) ", text, re.MULTILINE), *others]) == sorted(COMMANDS)
    assert len(text.splitlines()) < 24
    assert max(map(len, text.splitlines())) < 80


def test_version(run):
    assert run("--version") == (0, f"raftdjango {__version__}\n", "")


def test_help_needs_neither_settings_nor_unix():
    subprocess.run([sys.executable, "-c", ALL_HELP], env={}, cwd=ROOT, check=True)


@pytest.mark.parametrize("name", COMMANDS)
def test_help_starts_with_valid_examples(run, name):
    result = run(f"{name} --help")
    assert result == run(f"help {name}")
    assert result.stdout.startswith(f"examples:\n  raftdjango {name}")
    for example in Parser(COMMANDS[name]).describe().examples:
        parse_line(example)


def test_help_of_a_dispatched_command_lists_its_arguments_without_a_project():
    command = [sys.executable, "-m", "raftdjango", "set-aside", "--help"]
    text = subprocess.check_output(command, env={}, cwd=ROOT, text=True)
    assert all(f"\n  {option}" in text for option in ("--only", "--json", "--node", "--local"))
    assert "--pythonpath" not in text


def test_command_lines_in_the_manual_are_valid():
    pattern = re.compile(rf"^ *(raftdjango (?:{'|'.join(COMMANDS)})\b.*)", re.MULTILINE)
    pages = [ROOT / "README.md", *(ROOT / "docs").rglob("*.md")]
    text = "\n".join(page.read_text() for page in pages).replace("\\\n", "")
    lines = [line for line in pattern.findall(text) if "[" not in line]
    assert len(lines) > 20
    for line in lines:
        parse_line(line)


@pytest.mark.parametrize(
    ("line", "advice"),
    [
        ("", "Usage: raftdjango COMMAND"),
        ("depoly", "Did you mean 'deploy'?"),
        ("log", "Did you mean 'logs'?"),
        ("shell", "Did you mean 'manage shell'?"),
        ("clearsessions", "put 'manage' in front"),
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
