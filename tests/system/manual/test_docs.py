"""Tests that the reference is complete and mentions only things that exist."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
import shlex
from argparse import ArgumentParser
from dataclasses import fields
from pathlib import Path

import pytest
from django.core.management import BaseCommand, get_commands, load_command_class

from raftdjango import conf, exceptions
from raftdjango.api.urls import urlpatterns
from raftdjango.management.commands import raftctl
from raftdjango.management.commands.raftctl import SUBCOMMANDS
from raftdjango.manual.topics import Manual
from raftdjango.node.problems import ProblemKind, manual_entry
from raftdjango.ops.dialog import Dialog
from tests import ROOT

DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
LINKING = [*PAGES, *(ROOT / f"{name}.md" for name in ("CHANGELOG", "CONTRIBUTING", "SECURITY"))]
LINKING += sorted((ROOT / "tests").rglob("README.md"))


def sections(page: str, level: str = "###") -> dict[str, str]:
    """Map each heading that is a single name in backticks to the text below it."""
    parts = re.split(rf"^{level} `([^`]+)`$", (DOCS / page).read_text(), flags=re.MULTILINE)
    names, texts = parts[1::2], parts[2::2]
    assert len(names) == len(set(names))
    return dict(zip(names, texts, strict=True))


def test_every_setting_is_documented() -> None:
    assert sorted(sections("ref/settings.md")) == sorted(conf.KEYS)


def test_documented_defaults_match_the_settings() -> None:
    found = sections("ref/settings.md")
    for field in fields(conf.Settings):
        if isinstance(field.default, int | float):
            assert f"Default: `{field.default}`" in found[field.name.upper()], field.name


def test_every_exception_is_documented() -> None:
    known = {
        name
        for name, kind in inspect.getmembers(exceptions, inspect.isclass)
        if kind.__module__ == exceptions.__name__
    }
    text = (DOCS / "ref/exceptions.md").read_text()
    named = re.findall(r"^\| \[?`([A-Z]\w+)`", text, re.MULTILINE)
    assert sorted(named) == sorted(known - {"ReplicationError"})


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


def test_every_url_is_documented() -> None:
    served = {"/" + str(route.pattern).replace("<str:", "<") for route in urlpatterns}
    text = (DOCS / "ref/urls.md").read_text()
    assert set(re.findall(r"^\| `(?:GET|POST) ([^`]+)` \|", text, re.MULTILINE)) == served


def test_every_problem_has_an_entry_in_troubleshooting() -> None:
    codes = [kind.code for kind in ProblemKind if kind is not ProblemKind.UNKNOWN]
    page = manual_entry("")
    entries = re.findall(r"^(<a .+)\n\n### ", (ROOT / page).read_text(), re.MULTILINE)
    named = [f"{page}#{name}" for name in re.findall(r'<a name="(\w+)"></a>', "".join(entries))]
    assert sorted(named) == sorted(map(manual_entry, codes))


@pytest.mark.parametrize("page", ["troubleshooting.md", "guides/upgrades.md", "ref/raftctl.md"])
def test_commands_for_a_deployed_site_have_valid_arguments(page: str) -> None:
    text = (DOCS / page).read_text()
    on_machine = re.findall(r"sudo mysite-manage ([^`\n]+)", text)
    on_computer = re.findall(r"python manage\.py ([^`\n]+ --settings mysite\.production)", text)
    assert on_machine
    assert on_computer or "    raftdjango " in text
    for line in on_machine + on_computer:
        name, *arguments = shlex.split(line)
        command = load_command_class(get_commands()[name], name)
        command.create_parser("manage.py", name).parse_args(arguments)


def test_the_pages_that_the_code_names_exist() -> None:
    files = [file for kind in ("py", "proto", "yml") for file in ROOT.glob(f"raft*/**/*.{kind}")]
    named = {page for file in files for page in re.findall(r"docs/[\w/-]+\.md", file.read_text())}
    assert "docs/internals/formats.md" in named
    assert [page for page in named if not (ROOT / page).exists()] == []


def syntax_nodes(pattern: str) -> list[ast.AST]:
    """Return the syntax nodes of the modules that match the pattern, except those of `manual/`."""
    files = [file for file in ROOT.glob("raftdjango/**/*.py") if file.parent.name != "manual"]
    sources = [source for file in files if re.search(pattern, source := file.read_text())]
    return [node for source in sources for node in ast.walk(ast.parse(source))]


def test_messages_do_not_name_files_that_are_not_installed() -> None:
    pointer = r"docs/\S+\.md|\" in the manual"
    nodes = syntax_nodes(pointer)
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = {node for node in nodes if isinstance(node, ast.Constant)} - docstrings
    found = [node.value for node in constants if re.search(pointer, str(node.value))]
    assert found == ["docs/troubleshooting.md#"], "Use help_command(), except in the JSON status."


def test_the_topics_that_messages_name_exist() -> None:
    topics = [
        argument.value
        for node in syntax_nodes("help_command|see_help")
        if isinstance(node, ast.Call) and ast.unparse(node.func) in {"help_command", "see_help"}
        for argument in node.args
        if isinstance(argument, ast.Constant)
    ]
    assert "guides/backups" in topics
    assert Manual().show(topics)


def prose(page: Path) -> str:
    """Return a page without its code, which may contain comments and brackets."""
    return re.sub(r"^```.*?^```$", "", page.read_text(), flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", h.lower()).replace(" ", "-") for h in headings}


@pytest.mark.parametrize("page", LINKING, ids=lambda page: str(page.relative_to(ROOT)))
def test_relative_links_and_anchors_exist(page: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path) if path else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_examples_are_python_and_import_what_exists(page: Path) -> None:
    for code in re.findall(r"^```python\n(.*?)^```$", page.read_text(), re.MULTILINE | re.DOTALL):
        for node in ast.walk(ast.parse(code)):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith("raft"):
                module = importlib.import_module(str(node.module))
                assert [
                    imported.name for imported in node.names if not hasattr(module, imported.name)
                ] == []


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_code_names_and_paths_in_the_docs_exist(page: Path) -> None:
    """The manual refers to a class or function in the form `name` (`directory/file.py`)."""
    text = prose(page)
    for name, file in re.findall(r"`([\w.]+)` \(`([\w/]+/\w+\.py)`\)", text):
        code = source(file).read_text()
        for part in name.split("."):
            assert re.search(rf"^\s*(class|def|async def) {part}\b", code, re.MULTILINE), (
                f"{name} ({file})"
            )
    for place in re.findall(r"`((?:\w+/)+(?:\w+\.(?:py|proto))?)`", text):
        # `mysite` is the reader's project.
        assert place.startswith("mysite/") or source(place).exists(), place


def source(place: str) -> Path:
    """Resolve a documented source path, which may omit the name of its package."""
    found = [
        ROOT / directory / place for directory in (".", "raftdjango", "raftcore", "tests/raftcore")
    ]
    return next((path for path in found if path.exists()), found[0])


@pytest.mark.parametrize("page", LINKING, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_of_this_repository_exist(page: Path) -> None:
    text = page.read_text()
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert set(re.findall(r"(?:`|^    )make ([a-z-]+)", text, re.MULTILINE)) <= targets
    for module in re.findall(r"python -m ((?:tests|benchmarks)[\w.]*)", text):
        path = ROOT / module.replace(".", "/")
        assert path.with_suffix(".py").exists() or (path / "__main__.py").exists(), module


def test_every_directory_of_system_tests_and_harnesses_is_described() -> None:
    named = re.findall(r"`((?:system|support)/\w+)`", (ROOT / "tests/README.md").read_text())
    packages = [*ROOT.glob("tests/system/*/__init__.py"), *ROOT.glob("tests/support/*/__init__.py")]
    assert set(named) == {str(path.parent.relative_to(ROOT / "tests")) for path in packages}
