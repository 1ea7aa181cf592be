"""Tests that the blockwise search for zeros misses no byte at a block boundary."""

from __future__ import annotations

import pytest

from raftcore.storage.segment import is_zero, written_bytes

STEP = 1 << 16
SIZE = 3 * STEP + 5


@pytest.mark.parametrize("at", [0, 4, 5, STEP - 1, STEP, 2 * STEP + 4, 2 * STEP + 5, SIZE - 1])
def test_one_byte_among_zeros_is_found(at: int) -> None:
    content = bytes(at) + b"x" + bytes(SIZE - at - 1)
    assert written_bytes(content) == at + 1
    assert not is_zero(content, 0)
    assert not is_zero(content, at, at + 1)
    assert is_zero(content, 0, at)
    assert is_zero(content, at + 1, SIZE + STEP)


@pytest.mark.parametrize("size", [0, 1, STEP, SIZE])
def test_all_zero_content_has_no_written_bytes(size: int) -> None:
    assert written_bytes(bytes(size)) == 0
    assert is_zero(bytes(size), 0)
