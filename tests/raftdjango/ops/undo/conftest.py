from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from django.apps import apps
from django.db import connections
from django.test import modify_settings

from raftdjango.ops.history import finding
from raftdjango.ops.undo import applying, plan
from tests.raftdjango.ops.undo.site import APP, Recorder, Router, Site


@pytest.fixture(scope="module")
def m(django_db_setup: None, django_db_blocker: Any) -> Iterator[Any]:
    """The help desk's models. Their tables exist while a module's tests run."""
    with modify_settings(INSTALLED_APPS={"append": [APP]}), django_db_blocker.unblock():
        models = list(apps.get_app_config("desk").get_models())
        _edit_schemas(models, "create_model")
        yield SimpleNamespace(**{model.__name__: model for model in models})
        _edit_schemas(models, "delete_model")


def _edit_schemas(models: list[Any], method: str) -> None:
    for alias in ("default", "other"):
        with connections[alias].schema_editor() as editor:
            for model in models:
                if Router().db_for_write(model) == alias:
                    getattr(editor, method)(model)


@pytest.fixture
def site(m: Any, tmp_path: Path, settings: Any, monkeypatch: pytest.MonkeyPatch) -> Site:
    settings.DATABASE_ROUTERS = [Router()]
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "raft"}
    recorders = {alias: Recorder(alias, tmp_path) for alias in ("default", "other")}
    for alias, recorder in recorders.items():
        (tmp_path / "raft" / alias).mkdir(parents=True)
        monkeypatch.setattr(recorder.applier, "apply_batch", recorder.apply_batch)
    for module in (finding, plan):
        monkeypatch.setattr(module, "current_timeline", lambda alias: recorders[alias].timeline())
    monkeypatch.setattr(finding, "archived_aliases", lambda: list(recorders))
    monkeypatch.setattr(
        applying,
        "recent_entries",
        lambda alias, after: [entry for entry in recorders[alias].entries if entry.index > after],
    )
    return Site(recorders)
