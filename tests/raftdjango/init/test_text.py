from pathlib import Path

import pytest

from raftdjango.init.text import Edit, literal


@pytest.mark.parametrize(
    "original",
    [
        b"A = 1",
        b"if True:\n    A = 1  # No newline follows.",
        b"A = 1\r\n",
        b"\xef\xbb\xbfA = 1\r\n",
        b"# coding: latin-1\nA = 1  # caf\xe9\n",
    ],
)
def test_appending_keeps_the_encoding_and_line_endings(original):
    value = ['é/€/"😀"\\']
    edit = Edit(Path("settings.py"), original, original).append([f"B = {literal(value)}"])
    namespace = {}
    exec(edit.new, namespace)
    assert (namespace["A"], namespace["B"]) == (1, value)
    assert edit.new.startswith(original)
    assert edit.new.count(b"\r\n") == (edit.new.count(b"\n") if b"\r" in original else 0)
    assert "A = 1" not in edit.diff("settings.py")
