"""The messages of `restore --missing-rows` suit both a backup and a restore point."""

from __future__ import annotations

from unittest import mock

from raftdjango.cli.text.restore import RestorePrinter
from raftdjango.cli.text.rows import RowsPrinter, _describe_derived_data
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.missing_rows.plan import TablePlan
from raftdjango.utils.advice import SITE_OPTION_VARIABLE
from tests import ROOT


def test_missing_rows_messages_do_not_assume_a_backup():
    dialog = Dialog()
    dialog.confirm = dialog.say
    results = {"default": {}}
    general = RestorePrinter(dialog, results, all_databases=False)
    printer = RowsPrinter(dialog, general, names_database=False)
    printer.confirm_migrations("default", ["shop.0002_note"])
    written = mock.Mock(indexes=[29], rows=480, relinked=0, altered=0, _asdict=dict)
    printer.rows_written("default", written)
    output = " ".join(dialog.messages)
    assert "Rows restored: 480." in output
    assert "backup" not in output.replace("backup or restore point", "")


def test_restored_wagtail_pages_come_with_the_repairs_from_the_manual(monkeypatch):
    monkeypatch.setenv(SITE_OPTION_VARIABLE, "")
    plan = mock.Mock(tables=[TablePlan("wagtailcore_page", restored=1, relinked=0, conflicts=0)])
    _, commands = _describe_derived_data(plan).split("\n", 1)
    assert commands in (ROOT / "docs/guides/restore.md").read_text()
