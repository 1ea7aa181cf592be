"""Connection options that SQLite does not support fail as they do on Django's backend."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.db import connection
from django.db.backends.sqlite3.base import DatabaseWrapper as StockWrapper

from raftdjango.backends.sqlite3.base import DatabaseWrapper


def connect_error(wrapper: type[StockWrapper], file: Path) -> str:
    settings: dict[str, Any] = {**connection.settings_dict, "NAME": str(file)}
    settings["OPTIONS"] = {"pool": True}
    with pytest.raises(TypeError) as caught:
        wrapper(settings, "pooled").connect()
    return str(caught.value)


def test_pool_option_is_rejected_as_on_stock_sqlite(tmp_path: Path) -> None:
    file = tmp_path / "db.sqlite3"
    assert "pool" in connect_error(DatabaseWrapper, file)
    assert connect_error(DatabaseWrapper, file) == connect_error(StockWrapper, file)
