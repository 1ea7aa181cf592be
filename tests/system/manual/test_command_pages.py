"""The reference describes every command and each of its arguments."""

from __future__ import annotations

import re
from argparse import ArgumentParser

import pytest
from django.core.management import BaseCommand

from raftdjango.management.commands import raftctl
from raftdjango.management.commands.raftctl import SUBCOMMANDS
from raftdjango.ops.dialog import Dialog
from tests import ROOT

DOCS = ROOT / "docs"


def sections(page: str, level: str = "###") -> dict[str, str]:
    """Map each heading that is a single name in backticks to the text below it."""
    parts = re.split(rf"^{level} `([^`]+)`$", (DOCS / page).read_text(), flags=re.MULTILINE)
    names, texts = parts[1::2], parts[2::2]
    assert len(names) == len(set(names))
    return dict(zip(names, texts, strict=True))


def test_every_command_is_documented() -> None:
    ours = {p.stem for p in (ROOT / "raftdjango/management/commands").glob("[a-z]*.py")}
    assert set(sections("ref/commands.md", "##")) == ours | {"dbshell"}
    text = (DOCS / "ref/commands.md").read_text()
    for path in (ROOT / "demo_site/booking/management/commands").glob("[a-z]*.py"):
        assert f"`{path.stem}`" in text


def documented_arguments(section: str) -> list[str]:
    """Return the first word of each row in a section's tables, such as `FILE` or `--as-of`."""
    return re.findall(r"^\| `([\w-]+)[^`]*` \|", section, re.MULTILINE)


def text_below(page: str, heading: str) -> str:
    """Return the text between a second-level heading and the next one."""
    return (DOCS / page).read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]


def own_arguments(parser: ArgumentParser) -> set[str]:
    """Return a parser's arguments as the manual spells them, without Django's standard options."""
    standard = BaseCommand().create_parser("manage.py", "example")._option_string_actions
    names = set()
    for action in parser._actions:
        names.update(action.option_strings or [str(action.metavar or action.dest).upper()])
    return names - standard.keys()


def subcommand_parser(name: str) -> ArgumentParser:
    parser = raftctl.Command().create_parser("manage.py", "raftctl")
    (subparsers,) = (action for action in parser._actions if action.dest == "verb")
    return subparsers.choices[name]


def test_every_subcommand_has_a_section_and_is_in_the_overview() -> None:
    assert sections("ref/raftctl.md", "##").keys() == SUBCOMMANDS.keys()
    overview = (DOCS / "ref/raftctl.md").read_text().partition("\n## ")[0]
    assert sorted(re.findall(r"\[`([\w-]+)`\]\(#\1\)", overview)) == sorted(SUBCOMMANDS)


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_every_argument_of_a_subcommand_is_documented(name: str) -> None:
    section = sections("ref/raftctl.md", "##")[name]
    assert re.search(rf"manage(\.py)? raftctl {name}", section), "The section has no example."
    if name == "deploy":
        assert "](deploy.md)" in section
        section = text_below("ref/deploy.md", "Options")
        # The table is for the console script, and the text below it lists the differences.
        section = re.sub(r"\| `--(drop-data|trust-new-hosts)`.*\n", "", section)
        section += text_below("ref/deploy.md", "Differences of `raftctl deploy`")
    common = documented_arguments(text_below("ref/raftctl.md", "Common options"))
    documented = [*common, *documented_arguments(section)]
    assert sorted(documented) == sorted(own_arguments(subcommand_parser(name)))


@pytest.mark.parametrize("name", SUBCOMMANDS)
def test_documented_scope_of_each_subcommand_matches_the_code(name: str) -> None:
    section = sections("ref/raftctl.md", "##")[name]
    operation = SUBCOMMANDS[name]("default", Dialog())
    databases = "All databases" if operation.command_for_all is None else "One database"
    assert f"**Applies to:** {databases}" in section

    works_on_replica = operation.works_on_replica or not operation.needs_settings
    summary = text_below("ref/raftctl.md", "Several databases and replicas")
    assert (f"`{name}`" in summary.partition("supports only")[2]) == works_on_replica
