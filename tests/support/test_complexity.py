"""Tests of the complexity limit that `make check` enforces."""

from __future__ import annotations

import pytest

from tests.support.complexity import COMPLEXITY_MAX, complex_functions

TEMPLATES = {
    "function": "def f(a):\n return {}",
    "coroutine": "async def f(a):\n return {}",
    "closure": "def outer():\n def f(a):\n  return {}",
    "method of a nested class": "def outer():\n class Inner:\n  def f(a):\n   return {}",
}


@pytest.mark.parametrize("template", TEMPLATES.values(), ids=TEMPLATES.keys())
@pytest.mark.parametrize("branch", [" or a", " and a", " if a else a"])
def test_branches_in_an_expression_count_towards_the_limit(template, branch):
    at_limit = "a" + branch * (COMPLEXITY_MAX - 1)
    assert complex_functions(template.format(at_limit)) == []

    [(_, name, complexity)] = complex_functions(template.format(at_limit + branch))
    assert (name, complexity) == ("f", COMPLEXITY_MAX + 1)
