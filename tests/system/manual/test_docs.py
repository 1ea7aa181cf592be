"""Tests that the reference is complete and mentions only things that exist."""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from pathlib import Path

import pytest

from raftdjango import exceptions
from raftdjango.node.problems import ProblemKind, manual_entry
from raftdjango.ops.api.urls import urlpatterns
from raftdjango.utils.manual.topics import Manual
from tests import ROOT

DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", *sorted(DOCS.rglob("*.md"))]
LINKING = [*PAGES, *(ROOT / f"{name}.md" for name in ("CHANGELOG", "CONTRIBUTING", "SECURITY"))]
LINKING += sorted((ROOT / "tests").rglob("README.md"))


def test_every_exception_is_documented() -> None:
    known = {
        name
        for name, kind in inspect.getmembers(exceptions, inspect.isclass)
        if kind.__module__ == exceptions.__name__
    }
    text = (DOCS / "ref/exceptions.md").read_text()
    named = re.findall(r"^\| \[?`([A-Z]\w+)`", text, re.MULTILINE)
    assert sorted(named) == sorted(known - {"ReplicationError"})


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


def test_the_pages_that_the_code_names_exist() -> None:
    files = [file for kind in ("py", "proto", "yml") for file in ROOT.glob(f"raft*/**/*.{kind}")]
    named = {page for file in files for page in re.findall(r"docs/[\w/-]+\.md", file.read_text())}
    assert "docs/internals/formats.md" in named
    assert [page for page in named if not (ROOT / page).exists()] == []


def syntax_nodes(pattern: str) -> list[ast.AST]:
    """Return the syntax nodes of the modules that match the pattern, except those of `utils/manual/`."""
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
