"""Django has no permissions for uploads, so they follow the rows that name them."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from django.db import models
from django.test.utils import isolate_apps

from raftdjango.admin.history.access import ACTIONS, Rights
from raftdjango.admin.history.preview import Preview
from raftdjango.ops.history.naming import TableNames
from raftdjango.ops.undo.rows import Counts
from raftdjango.storage.tables import FILE_TABLE

pytestmark = pytest.mark.extended


@pytest.mark.parametrize(
    ("field_class", "may_undo"), [(models.FileField, True), (models.TextField, False)]
)
@isolate_apps("raftdjango")
def test_an_editor_undoes_files_only_together_with_a_file_field(monkeypatch, field_class, may_undo):
    document = type(
        "Document", (models.Model,), {"__module__": "raftdjango.models", "content": field_class()}
    )
    monkeypatch.setattr(TableNames, "model", lambda self, name: {"document": document}.get(name))
    editor = SimpleNamespace(rights=lambda alias, model: model and Rights(ACTIONS))
    tables = [
        {"alias": "default", "name": name, "counts": Counts(remove=1), "reverted_columns": []}
        for name in ("document", FILE_TABLE)
    ]
    assert (Preview(editor, {"preview": {"tables": tables}}).obstacles() == []) == may_undo
