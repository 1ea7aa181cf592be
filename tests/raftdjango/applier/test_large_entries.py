"""A write-set of very many rows is applied in little memory, with the verdict of a small one."""

from __future__ import annotations

import pytest

from raftdjango.applier import foreign_key_checks, operations
from raftdjango.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    Insert,
    RaiseFormatVersion,
    Table,
    codec,
    packed,
)

PARENT, CHILD = Table("parent", ("id",), (0,)), Table("child", ("id", "parent"), (0,))
PARENTS = [Insert(PARENT, (n,)) for n in range(100)]
CHILDREN = [Insert(CHILD, (n, n)) for n in range(100)]


@pytest.fixture
def node(replica, monkeypatch):
    monkeypatch.setattr(codec, "LARGE_BYTES", 0)
    monkeypatch.setattr(codec, "CACHED_BYTES_MAX", 0)
    monkeypatch.setattr(packed, "OBJECTS_MAX", 10)
    monkeypatch.setattr(operations, "ROWS_PER_STEP_MAX", 10)
    made = replica(
        "CREATE TABLE parent (id integer PRIMARY KEY)",
        "CREATE TABLE child (id integer PRIMARY KEY,"
        " parent int REFERENCES parent DEFERRABLE INITIALLY DEFERRED)",
    )
    made.do(RaiseFormatVersion(FORMAT_VERSION))
    return made


@pytest.fixture
def checked(monkeypatch):
    """The values whose foreign key is checked."""
    values, check = [], foreign_key_checks._is_violated
    monkeypatch.setattr(
        foreign_key_checks, "_is_violated", lambda *args: values.append(args[2]) or check(*args)
    )
    return values


@pytest.mark.parametrize("foreign_keys_off", [False, True])
def test_few_keys_await_their_check(node, foreign_keys_off):
    verdict = node.apply(*PARENTS, *CHILDREN[:95], foreign_keys_off=foreign_keys_off)
    assert verdict.kind is ApplyResultKind.APPLIED
    assert node.select("SELECT count(*) FROM child") == [(95,)]
    assert sum(map(len, node.applier._machine._executor._checks.pending.values())) < 10


def test_parents_may_come_last_and_are_not_looked_for_over_and_over(node, checked):
    assert node.apply(*CHILDREN, *PARENTS).kind is ApplyResultKind.APPLIED
    assert 100 < len(checked) < 300


def test_an_early_violation_is_remembered(node):
    assert node.apply(*PARENTS[1:], *CHILDREN).kind is ApplyResultKind.CONSTRAINT_CONFLICT
    assert node.select("SELECT count(*) FROM parent") == [(0,)]


def test_a_parent_that_goes_after_its_check_is_missed(node):
    node.apply(*PARENTS)
    verdict = node.apply(*CHILDREN, node.delete(PARENT, 0))
    assert (verdict.kind, verdict.table) == (ApplyResultKind.CONSTRAINT_CONFLICT, "child")
