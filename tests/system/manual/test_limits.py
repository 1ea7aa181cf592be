"""The page of limits stays short, and the lines that it offers for copying work."""

import re

import pytest

from tests.raftdjango.settings.projects import in_production, project
from tests.system.recipes.page import Page

PAGE = Page("limits.md")
TRAPS = re.findall(r"^### (.+)\n((?:(?!##).*\n)*)", PAGE.text, re.MULTILINE)
TRAPS_MAX = 25


def test_the_page_is_a_selection():
    assert 0 < len(TRAPS) <= TRAPS_MAX, "Describe a rare trap beside its feature."


def test_every_trap_ends_with_a_line_to_copy():
    assert [title for title, text in TRAPS if not re.search(r"\n(```|    \S.*)\n+\Z", text)] == []


@pytest.mark.parametrize("argument", ["balancer", "machines"])
def test_the_argument_changes_the_production_settings(argument):
    arguments = eval(f"dict({PAGE.take(f'{argument}=')})")
    assert in_production(project(), **arguments) != in_production(project())
