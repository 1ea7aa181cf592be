"""Text from errors and from other nodes becomes a complete sentence."""

import pytest

from raftdjango.utils.wording import sentence


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("It is full", "It is full."),
        (OSError("It is full."), "It is full."),
        ("It is full..", "It is full."),
        ("Is it running?", "Is it running?"),
        ("n1 is down", "n1 is down."),
        ("", ""),
    ],
)
def test_a_sentence_ends_with_one_punctuation_mark(text, expected):
    assert sentence(text) == expected
