"""JSON that only some versions of SQLite accept is rejected before it reaches any node."""

from __future__ import annotations

import json

import apsw
import pytest
from django.db import DataError
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.formats.sql.json_depth import JSON_DEPTH_MAX, is_nested_too_deeply
from tests.support.backend.models import Reading

pytestmark = pytest.mark.extended

texts = st.text('[]{}"\\a')
values = st.recursive(texts, lambda items: st.lists(items) | st.dictionaries(texts, items))


def nested(value: object, depth: int) -> str:
    return "[" * depth + json.dumps(value) + "]" * depth


@given(values, texts, st.integers(JSON_DEPTH_MAX - 4, JSON_DEPTH_MAX))
def test_the_limit_is_that_of_the_newest_sqlite(value, prefix, depth):
    text = f"[{json.dumps(prefix)}, {nested(value, depth)}]"
    [(is_valid,)] = apsw.Connection(":memory:").execute("SELECT json_valid(?)", (text,))
    assert is_nested_too_deeply(text) == (not is_valid)


@pytest.mark.django_db
def test_a_field_rejects_such_a_value(monkeypatch):
    def save(depth):
        # Before Python 3.12, the encoder itself cannot reach this depth.
        text = nested(1, depth)
        with monkeypatch.context() as patch:
            patch.setattr(json, "dumps", lambda *arguments, **options: text)
            Reading.objects.create(extra=[])

    save(JSON_DEPTH_MAX)
    assert Reading.objects.count() == 1
    with pytest.raises(DataError, match="more than 1,000 levels"):
        save(JSON_DEPTH_MAX + 1)
