"""Tests that the texts that other processes parse are those of the oldest supported release."""

from __future__ import annotations

import runpy

import pytest

from raftdjango.formats.wire import legacy_texts
from raftdjango.node.raft.stuck.rejection import OPERATOR_REJECTION_REASON
from tests.support.harness.releases import SUPPORTED, unpack


@pytest.mark.needs("git")
def test_texts_have_not_been_reworded(tmp_path):
    released = runpy.run_path(unpack(SUPPORTED[0], tmp_path) / "raftdjango/wire/legacy_texts.py")
    texts = {name: text for name, text in vars(legacy_texts).items() if name.isupper()}
    assert texts.items() <= released.items()


def test_a_rejection_by_the_operator_is_recognized():
    assert legacy_texts.is_rejected_entry(OPERATOR_REJECTION_REASON)
