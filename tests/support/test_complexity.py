"""Tests of the complexity limit that `make check` enforces."""

from __future__ import annotations

import pytest

from tests.support.complexity import COMPLEXITY_MAX, find_errors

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
    assert find_errors(template.format(at_limit)) == []

    [(_, message)] = find_errors(template.format(at_limit + branch))
    assert message.startswith("f() has a complexity of 11. The limit is 10. Split")


EXCEPTION = "# complexity: 12, because the first matching rule wins."


def returning(complexity):
    return "return a" + " or a" * (complexity - 1)


def test_justified_exception_is_accepted():
    assert find_errors(f"def f(a):\n {EXCEPTION}\n {returning(12)}") == []


@pytest.mark.parametrize(
    ("comment", "complexity", "expected"),
    [
        pytest.param(EXCEPTION, 10, "remove the exception", id="needless"),
        pytest.param(EXCEPTION, 11, "Update the number", id="shrunk"),
        pytest.param(EXCEPTION, 13, "Update the number", id="grown"),
        pytest.param("# complexity: 12", 12, "and a reason", id="no reason"),
        pytest.param("# complexity: 12, because ...", 12, "and a reason", id="empty reason"),
        pytest.param(f"{EXCEPTION}\n {EXCEPTION}", 12, "already has", id="repeated"),
        pytest.param(repr(EXCEPTION), 12, "Split the function", id="in a string"),
    ],
)
def test_invalid_exception_is_an_error(comment, complexity, expected):
    _, message = find_errors(f"def f(a):\n {comment}\n {returning(complexity)}")[-1]
    assert expected in message


def test_exception_outside_a_function_is_an_error():
    [(_, message)] = find_errors(f"{EXCEPTION}\ndef f(a):\n return a")
    assert "outside a function" in message


def test_exception_covers_only_the_innermost_function():
    source = f"def outer(a):\n def inner():\n  {EXCEPTION}\n  {returning(12)}\n {returning(12)}"
    [(_, message)] = find_errors(source)
    assert message.startswith("outer() ")
