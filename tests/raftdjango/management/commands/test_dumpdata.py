"""Which models `dumpdata` includes, for a replicated database and for a backup."""

from __future__ import annotations

import io
import json
import os
from unittest import mock

import pytest
from django.contrib.auth.models import Group, Permission
from django.core.management import call_command
from django.test import TestCase, override_settings

from raftdjango.routers import ReplicatedRouter


@pytest.mark.filterwarnings("ignore:Unsupported file extension")
@pytest.mark.parametrize("name", ["dump.json", "dump.json.gz", "dump.json.zip"])
def test_output_file_is_synced(db, tmp_path, monkeypatch, name):
    synced_inodes = set()
    monkeypatch.setattr(os, "fsync", lambda fd: synced_inodes.add(os.fstat(fd).st_ino))
    call_command("dumpdata", "auth.Group", output=str(tmp_path / name))
    (dump,) = tmp_path.iterdir()
    assert {dump.stat().st_ino, tmp_path.stat().st_ino} <= synced_inodes


class TestDumpdata(TestCase):
    def test_full_dump_excludes_raftdjango_tables(self) -> None:
        Group.objects.create(name="readers")
        output = io.StringIO()
        call_command("dumpdata", stdout=output)
        models = {row["model"] for row in json.loads(output.getvalue())}
        assert "auth.group" in models
        assert not [model for model in models if model.startswith("raftdjango.")]

    def test_raftdjango_app_is_dumped_if_named(self) -> None:
        """The app's tables are dumped, and the model without a table causes no error."""
        for names in (["raftdjango"], ["raftdjango.Cluster", "raftdjango.State"]):
            for manager in ([], ["--all"]):
                output = io.StringIO()
                call_command("dumpdata", *names, *manager, stdout=output)
                assert "raftdjango.state" in {row["model"] for row in json.loads(output.getvalue())}

    def test_raftdjango_model_is_dumped_if_named(self) -> None:
        output = io.StringIO()
        call_command("dumpdata", "raftdjango.State", stdout=output)
        assert [row["model"] for row in json.loads(output.getvalue())] == ["raftdjango.state"]


@override_settings(DATABASE_ROUTERS=["raftdjango.routers.ReplicatedRouter"])
class TestDumpOfABackup(TestCase):
    databases = {"default", "plain"}

    def test_dump_of_a_backup_includes_replicated_models(self) -> None:
        """A backup contains the models even though the router sends them to another alias."""
        group = Group.objects.using("plain").create(name="before")
        group.permissions.add(Permission.objects.using("plain").all()[0])

        def dumped(database: str) -> list[tuple[str, int]]:
            """Return each group's name and its number of permissions."""
            output = io.StringIO()
            call_command("dumpdata", "auth.group", database=database, stdout=output)
            fields = [row["fields"] for row in json.loads(output.getvalue())]
            return [(record["name"], len(record["permissions"])) for record in fields]

        with mock.patch("raftdjango.routers.replicated_alias_of", lambda model: "other"):
            assert dumped("plain") == [("before", 1)]
            # A dump of `default` excludes the tables that have moved to another database.
            Group.objects.using("default").create(name="moved")
            assert dumped("default") == []
            assert not ReplicatedRouter.dumped_alias
