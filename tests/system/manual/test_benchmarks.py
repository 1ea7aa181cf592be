"""Every benchmark is listed and can be imported, and the documented commands are valid."""

from __future__ import annotations

import re
import shlex

import pytest

from benchmarks.__main__ import BENCHMARKS, main, parse
from tests import ROOT

TIMED_OPERATIONS = {"backups", "restores", "undo", "migrations", "deploys", "soak", "sweep"}
"""These benchmarks run a given number of operations, so their rounds have no fixed duration."""


def test_every_benchmark_is_listed(capsys):
    package = ROOT / "benchmarks"
    modules = {
        ".".join(path.relative_to(package).with_suffix("").parts)
        for path in package.rglob("*.py")
        if "def add_arguments(" in path.read_text()
    }
    main([])
    names = re.findall(r"^  (\w+) .*\?$", capsys.readouterr().out, re.MULTILINE)
    assert {BENCHMARKS[name].module for name in names} == modules


@pytest.mark.parametrize("name", BENCHMARKS)
def test_benchmark_imports_and_defaults_to_long_rounds(name):
    options = parse([name])
    assert name in TIMED_OPERATIONS or options.seconds >= 5


def test_unknown_name_is_rejected_with_the_list():
    with pytest.raises(SystemExit, match=r"(?s)no benchmark named 'page'.*  pages "):
        main(["page"])


def test_documented_commands_parse():
    pages = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
    text = "\n".join(page.read_text() for page in pages)
    commands = re.findall(r"python -m benchmarks (?!NAME)([^`\n]+)", text)
    assert commands
    for command in commands:
        parse(shlex.split(command))
