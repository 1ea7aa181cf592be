"""Which models `dumpdata` includes, for a replicated database and for a backup."""

from __future__ import annotations

import io
import json
from unittest import mock

from django.contrib.auth.models import Group, Permission
from django.core.management import call_command
from django.test import TestCase, override_settings

from raftdjango.routers import ReplicatedRouter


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
            return [(each["name"], len(each["permissions"])) for each in fields]

        with mock.patch("raftdjango.routers.replicated_alias_of", lambda model: "other"):
            assert dumped("plain") == [("before", 1)]
            # A dump of `default` excludes the tables that have moved to another database.
            Group.objects.using("default").create(name="moved")
            assert dumped("default") == []
            assert not ReplicatedRouter.dumped_alias
