"""Queries that blocks have lost by are remembered by all processes of the machine."""

from __future__ import annotations

from pathlib import Path

from raftdjango.right_of_way.contended import WORDS, Contended
from raftdjango.right_of_way.order import RightOfWay


def test_a_query_is_known_once_it_was_noted() -> None:
    contended = Contended([0] * WORDS)
    texts = [f"SELECT {n}" for n in range(200)]
    assert not any(text in contended for text in texts)
    for text in texts[:20]:
        contended.note(text)
    assert all(text in contended for text in texts[:20])
    assert sum(text in contended for text in texts[20:]) < 10, "few share a bit with another"


def test_without_words_nothing_is_remembered() -> None:
    contended = Contended([])
    contended.note("SELECT 1")
    assert "SELECT 1" not in contended


def test_processes_share_them(tmp_path: Path) -> None:
    worker, other = RightOfWay(tmp_path), RightOfWay(tmp_path)
    worker.contended.note("SELECT 'a'")
    assert "SELECT 'a'" in other.contended
