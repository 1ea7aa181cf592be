"""A whole `dumpdata` works, and what it gives can be loaded."""

from __future__ import annotations

import io
import json
from unittest import mock

from django.contrib.auth.models import Group, Permission
from django.core.management import call_command
from django.test import TestCase, override_settings

from raftdjango.routers import ReplicatedRouter


class TestDumpdata(TestCase):
    def test_a_whole_dump_leaves_the_products_own_tables_out(self) -> None:
        Group.objects.create(name="readers")
        output = io.StringIO()
        call_command("dumpdata", stdout=output)
        models = {row["model"] for row in json.loads(output.getvalue())}
        assert "auth.group" in models
        assert not [model for model in models if model.startswith("raftdjango.")]

    def test_the_application_by_name(self) -> None:
        """All its tables, and no complaint about the model that has none."""
        for names in (["raftdjango"], ["raftdjango.Cluster", "raftdjango.State"]):
            for manager in ([], ["--all"]):
                output = io.StringIO()
                call_command("dumpdata", *names, *manager, stdout=output)
                assert "raftdjango.state" in {row["model"] for row in json.loads(output.getvalue())}

    def test_what_is_asked_for_by_name(self) -> None:
        output = io.StringIO()
        call_command("dumpdata", "raftdjango.State", stdout=output)
        assert [row["model"] for row in json.loads(output.getvalue())] == ["raftdjango.state"]


@override_settings(DATABASE_ROUTERS=["raftdjango.routers.ReplicatedRouter"])
class TestDumpOfABackup(TestCase):
    databases = {"default", "plain"}

    def test_replicated_models_are_part_of_it(self) -> None:
        """Their home is another alias, and a backup has them all the same."""
        group = Group.objects.using("plain").create(name="before")
        group.permissions.add(Permission.objects.using("plain").all()[0])

        def dumped(database: str) -> list[tuple[str, int]]:
            """Names, and how many rows belong to them."""
            output = io.StringIO()
            call_command("dumpdata", "auth.group", database=database, stdout=output)
            fields = [row["fields"] for row in json.loads(output.getvalue())]
            return [(each["name"], len(each["permissions"])) for each in fields]

        with mock.patch("raftdjango.routers.replicated_alias_of", lambda model: "other"):
            assert dumped("plain") == [("before", 1)]
            # Where `default` is at home, tables that have moved are not.
            Group.objects.using("default").create(name="moved")
            assert dumped("default") == []
            assert not ReplicatedRouter.dumped_alias
