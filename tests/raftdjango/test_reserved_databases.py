"""Adding a database for the cache or uploads does not change a project's code or commands."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from django.conf import settings
from django.contrib.auth.models import Group
from django.core.checks import run_checks
from django.core.exceptions import ImproperlyConfigured
from django.core.files.base import ContentFile
from django.core.management import CommandError, call_command
from django.db.models.signals import post_migrate

from raftdjango.backends.node_client.consistency_scopes import active_scope
from raftdjango.conf import RESERVED_FOR
from raftdjango.consistency import at_least, last_write
from raftdjango.models import NamedLock
from raftdjango.routers import replicated_alias_of
from raftdjango.storage import ReplicatedStorage

uses_databases = pytest.mark.django_db(transaction=True, databases=["default", "other"])


@pytest.fixture
def reserved(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setitem(settings.DATABASES["other"], RESERVED_FOR, "cache")
    return "other"


@pytest.fixture
def migrated() -> Iterator[set[str]]:
    """Collect the aliases for which `post_migrate` is sent."""
    aliases: set[str] = set()

    def record(using: str, **kwargs: Any) -> None:
        aliases.add(using)

    post_migrate.connect(record)
    yield aliases
    post_migrate.disconnect(record)


@uses_databases
def test_log_index_refers_only_to_the_database_with_models(reserved: str) -> None:
    Group.objects.create(name="editors")
    assert last_write() == last_write("default") > 0
    with at_least(last_write()):
        assert active_scope("default") is not None
        assert active_scope(reserved) is None


def test_router_skips_a_reserved_database(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(settings.DATABASES["default"], RESERVED_FOR, "cache")
    assert replicated_alias_of(NamedLock) == "other"


@uses_databases
def test_migrate_and_flush_send_no_signal(
    reserved: str, migrated: set[str], capsys: pytest.CaptureFixture[str]
) -> None:
    call_command("migrate", database=reserved)
    assert "nothing to migrate" in capsys.readouterr().out
    call_command("flush", "--all", interactive=False)
    assert migrated == {"default"}


@uses_databases
def test_dumpdata_explains_that_there_are_no_models(reserved: str) -> None:
    with pytest.raises(CommandError, match="Omit --database"):
        call_command("dumpdata", "auth", database=reserved)
    call_command("dumpdata", "auth")


def has_error(code: str) -> bool:
    messages = run_checks(tags=["compatibility", "models"], databases=[])
    return any(message.id == f"raftdjango.{code}" for message in messages)


@uses_databases
def test_files_cannot_be_stored_where_backups_would_omit_them(
    reserved: str, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    storage = {"BACKEND": "raftdjango.storage.ReplicatedStorage", "OPTIONS": {"database": reserved}}
    settings.STORAGES = settings.STORAGES | {"reports": storage}
    assert has_error("E032")
    with pytest.raises(ImproperlyConfigured, match="is not backed up"):
        ReplicatedStorage(database=reserved).save("report", ContentFile(b"lost"))
    monkeypatch.delitem(settings.DATABASES[reserved], RESERVED_FOR)
    assert not has_error("E032")


class GroupRouter:
    def db_for_write(self, model: type, **hints: Any) -> str | None:
        return "other" if model is Group else None


@uses_databases
def test_models_cannot_be_routed_to_a_reserved_database(
    reserved: str, settings: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings.DATABASE_ROUTERS = [GroupRouter()]
    assert has_error("E033")
    monkeypatch.delitem(settings.DATABASES[reserved], RESERVED_FOR)
    assert not has_error("E033")
