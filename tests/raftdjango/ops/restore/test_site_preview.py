"""The preview of `raftdjango restore` warns about the data that it cannot protect."""

from types import SimpleNamespace
from unittest import mock

from django.core.files.storage import InMemoryStorage
from django.db import models
from django.test.utils import isolate_apps

from raftdjango.cli.text.restore import RestorePrinter
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.missing_rows import files
from raftdjango.ops.restore.plan import Findings, ReplacementPlan
from raftdjango.ops.restore.preview import DatabasePreview
from raftdjango.ops.restore.tasks import RestoredTasks
from raftdjango.storage import ReplicatedStorage


def make_printer():
    dialog = mock.Mock(Dialog)
    return RestorePrinter(dialog, {}, all_databases=True), dialog


def test_uploads_in_another_storage(monkeypatch):
    with isolate_apps():

        class Invoice(models.Model):
            pdf = models.FileField(storage=ReplicatedStorage())
            scan = models.FileField(storage=InMemoryStorage())

            class Meta:
                app_label = "shop"

    monkeypatch.setattr(files, "apps", SimpleNamespace(get_models=lambda: [Invoice]))
    printer, dialog = make_printer()
    plan = ReplacementPlan(
        databases=(), findings=Findings(), all_databases=True, overwrites_rows=True, timeout_s=1
    )
    printer.preview_plan(plan)
    assert "files of shop.Invoice.scan will not be restored" in dialog.say.call_args.args[0]


def test_a_queue_other_than_celery():
    tables = [SimpleNamespace(name=name) for name in ("django_q_ormq", "shop_order")]
    printer, dialog = make_printer()
    printer._print_tasks(DatabasePreview("default", "backup", tables, RestoredTasks()))
    assert "task queue in django_q_ormq" in dialog.warn.call_args.args[0]
