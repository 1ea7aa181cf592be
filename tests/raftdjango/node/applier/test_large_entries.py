"""A very large write-set is applied in little memory, with the same result as a small one."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    Insert,
    RaiseFormatVersion,
    Table,
    codec,
    packed,
)
from raftdjango.node.applier import foreign_key_checks, operations

PARENT = Table("parent", ("id",), (0,))
CHILD = Table("child", ("id", "parent"), (0,))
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
    """Record the values for which the applier checks a foreign key."""
    values = []
    check = foreign_key_checks._is_violated
    monkeypatch.setattr(
        foreign_key_checks, "_is_violated", lambda *args: values.append(args[2]) or check(*args)
    )
    return values


@pytest.mark.parametrize("foreign_keys_off", [False, True])
def test_pending_foreign_key_checks_stay_bounded(node, foreign_keys_off):
    result = node.apply(*PARENTS, *CHILDREN[:95], foreign_keys_off=foreign_keys_off)
    assert result.kind is ApplyResultKind.APPLIED
    assert node.select("SELECT count(*) FROM child") == [(95,)]
    assert sum(map(len, node.applier._machine._executor._checks.pending.values())) < 10


def test_parents_inserted_last_cause_a_bounded_number_of_checks(node, checked):
    assert node.apply(*CHILDREN, *PARENTS).kind is ApplyResultKind.APPLIED
    assert 100 < len(checked) < 300


def test_an_early_violation_is_remembered(node):
    assert node.apply(*PARENTS[1:], *CHILDREN).kind is ApplyResultKind.CONSTRAINT_CONFLICT
    assert node.select("SELECT count(*) FROM parent") == [(0,)]


def test_parent_deleted_after_its_check_is_detected(node):
    node.apply(*PARENTS)
    result = node.apply(*CHILDREN, node.delete(PARENT, 0))
    assert (result.kind, result.table) == (ApplyResultKind.CONSTRAINT_CONFLICT, "child")
