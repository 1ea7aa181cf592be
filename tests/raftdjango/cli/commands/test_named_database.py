"""Suggested commands include `--database` for databases other than `default`."""

from __future__ import annotations

import sqlite3
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.admin import site_backup
from raftdjango.admin.site_backup import SiteBackup
from raftdjango.cli import restoring
from raftdjango.conf import database_path
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.restore import preview
from raftdjango.utils.advice import OWN_TOOLS, SERVER
from tests.raftdjango.admin.statuses import status
from tests.raftdjango.management.commands.calling import raftctl
from tests.support.advice import write_for


@pytest.mark.parametrize(
    ("reader", "advice"),
    [
        (SERVER, "run 'raftdjango import --site shop.qa DIRECTORY --replace --hold-tasks' on your"),
        (
            OWN_TOOLS,
            "all machines, and run 'manage.py raftctl import DIRECTORY --replace --hold-tasks'",
        ),
    ],
)
def test_a_download_is_restored_with_the_site_paused_and_its_tasks_held(
    monkeypatch, reader, advice
):
    write_for(monkeypatch, reader)
    monkeypatch.setattr(site_backup, "backed_up_aliases", lambda: ["default"])
    (offer,) = site_backup.Backup.offers(Overview("default", status(), "n1"))
    assert "save it as default.sqlite3 in an empty directory" in offer.effect
    assert advice in offer.effect
    assert advice in SiteBackup.offer_all().effect


def test_the_download_of_one_of_several_databases_advises_a_full_backup() -> None:
    (offer,) = site_backup.Backup.offers(Overview("other", status(), "n1"))
    assert offer.effect.endswith("whole site, run 'manage.py raftctl backup DIRECTORY --all'.")
    fakes = {"catch_up_for_backup": mock.DEFAULT, "is_too_large_to_download": lambda alias: True}
    with (
        mock.patch.multiple(site_backup, **fakes),
        pytest.raises(OperationAborted, match=r"raftctl backup DIRECTORY --all'"),
    ):
        site_backup.Backup("other", Dialog(), timeout=1).run_in_admin()


def test_migrate_advice_after_adopt_names_the_database() -> None:
    with mock.patch.object(restoring, "restore_here"):
        assert "'manage.py migrate'" in raftctl("adopt", "a.sqlite3")
        assert "migrate --database other'" in raftctl("adopt", "a.sqlite3", "--database=other")


def test_advice_for_an_unreadable_database_names_the_database() -> None:
    with (
        mock.patch.object(preview, "table_changes", side_effect=sqlite3.DatabaseError),
        pytest.raises(OperationAborted, match=r"raftctl verify --database other$"),
    ):
        preview.preview(database_path("other"), Path("a.sqlite3"))
