"""Suggested commands include `--database` for databases other than `default`."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.conf import database_path
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.restore import preview
from raftdjango.ops.subcommands import backups
from raftdjango.ops.subcommands.restoring import Restore
from tests.raftdjango.admin.statuses import status
from tests.raftdjango.management.commands.calling import raftctl


def test_backup_download_advice_names_the_database() -> None:
    (offer,) = backups.Backup.offers(Overview("other", status(), "n1"))
    assert offer.effect.endswith("raftctl restore FILE --database other'.")
    fakes = {"catch_up_for_backup": mock.DEFAULT, "is_too_large_to_download": lambda alias: True}
    with (
        mock.patch.multiple(backups, **fakes),
        pytest.raises(
            OperationAborted, match=r"raftctl backup FILE --database other' on the machine"
        ),
    ):
        backups.Backup("other", Dialog(), timeout=1).run_in_admin()


def test_migrate_advice_after_adopt_names_the_database() -> None:
    with mock.patch.object(Restore, "run"):
        assert "'manage.py migrate'" in raftctl("adopt", "a.sqlite3")
        assert "migrate --database other'" in raftctl("adopt", "a.sqlite3", "--database=other")


def test_advice_for_an_unreadable_database_names_the_database() -> None:
    with (
        mock.patch.object(preview, "table_changes", side_effect=sqlite3.DatabaseError),
        pytest.raises(OperationAborted, match=r"raftctl verify --database other$"),
    ):
        preview.preview(database_path("other"), Path("a.sqlite3"))
