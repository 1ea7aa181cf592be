"""The raftnode's `REGEXP` gives Django's results, and lets other threads run while it searches."""

from __future__ import annotations

import re
import threading

import pytest
from django.db.backends.sqlite3._functions import _sqlite_regexp
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.formats.entries import ApplyResultKind, Insert, Table
from raftdjango.node.applier import regexp as module
from raftdjango.node.applier.regexp import regexp
from tests.support.waiting import wait_until

WORDS = r"^(\w+\s?)*$"
patterns = st.sampled_from([WORDS, "^[a-c]+$", "(?i)ä", r"(a|b){2}\d", "", r"^b'", r"\.", None])
values = st.one_of(st.text("abcÄ1 \n\0", max_size=8), st.binary(max_size=2), st.floats(), st.none())


@given(patterns, values)
def test_regexp_gives_the_same_results_as_django(pattern, value):
    assert regexp(pattern, value) is _sqlite_regexp(pattern, value)


def test_invalid_pattern_raises_re_error():
    with pytest.raises(re.error):
        regexp("(a)*(", "a")


@pytest.mark.parametrize(
    ("pattern", "length"),
    [
        (WORDS, 1),
        ("(?x)(a+) +b", 1),
        ("a*a*a*a*a*a*b", 20),
        ("(a|a)" * 30 + "b", 1),
        ("a+b", 10**5),
    ],
)
def test_potentially_slow_searches_are_not_run_in_process(pattern, length):
    assert module._safe_text_length(pattern) <= length


def test_a_child_that_is_killed_changes_no_result():
    assert regexp(WORDS, "two words")
    module._search_process.get()._process.kill()
    assert (regexp(WORDS, "two words"), regexp(WORDS, "no!")) == (True, False)


def test_a_forked_process_does_not_share_the_child(monkeypatch):
    """Django's parallel test runner forks after it has run the migrations."""
    assert regexp(WORDS, "before")
    inherited = module._search_process.get()._process
    monkeypatch.setattr("os.getpid", lambda: -1)
    assert regexp(WORDS, "after")
    assert module._search_process.get()._process is not inherited
    module._search_process.get().stop()
    assert inherited.poll() is None


def test_other_threads_run_during_a_search():
    """The search runs until this thread kills the child process."""
    regexp(WORDS, "start")
    child = module._search_process.get()._process
    results = []
    thread = threading.Thread(
        target=lambda: results.append(module._search_process.get().search(WORDS, "a" * 60 + "!")),
        daemon=True,
    )
    thread.start()
    wait_until(module._search_process.get()._lock.locked, "the search to begin")
    child.kill()
    thread.join()
    assert results == [None]


def test_regexp_constraint_is_checked_in_the_child_and_never_inline(replica, monkeypatch):
    searched = []
    monkeypatch.setattr(
        module._search_process.get(), "search", lambda *asked: searched.append(asked)
    )
    node = replica(f"CREATE TABLE t (id integer PRIMARY KEY, v CHECK (v REGEXP '{WORDS}'))")
    table = Table("t", ("id", "v"), (0,))
    assert node.apply(Insert(table, (1, "no!"))).kind is ApplyResultKind.CONSTRAINT_CONFLICT
    assert searched == [(WORDS, "no!")]
    assert node.applier.apply_inline(node.entries([node.command(Insert(table, (2, "a")))])) is None
