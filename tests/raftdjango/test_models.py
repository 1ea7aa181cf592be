"""The read-only models of the system tables, and `ReplicatedRouter`."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from django.apps import apps
from django.db import models
from django.test import TestCase
from django.test.utils import isolate_apps
from django.utils.functional import SimpleLazyObject

from raftdjango.models import (
    Change,
    Key,
    Lock,
    Member,
    Outcome,
    ReadOnlyModelError,
    ReplicatedModel,
    State,
    SystemTableModel,
)
from raftdjango.node.applier import Applier, open_database
from raftdjango.routers import ReplicatedRouter

SYSTEM_MODELS: list[type[SystemTableModel]] = [State, Outcome, Member, Key, Lock, Change]
PLAIN = {"ENGINE": "django.db.backends.sqlite3", "NAME": "plain"}
REPLICATED = {"ENGINE": "raftdjango.backends.sqlite3", "NAME": "replicated"}

pytestmark = pytest.mark.filterwarnings("ignore:Overriding setting DATABASES")


@pytest.mark.parametrize("model", SYSTEM_MODELS)
def test_system_models_are_read_only(model: type[SystemTableModel]) -> None:
    writes: list[Any] = [
        lambda: model().save(),
        lambda: model().delete(),
        lambda: model.objects.create(),
        lambda: model.objects.bulk_create([]),
        lambda: model.objects.all().update(),
        lambda: model.objects.all().delete(),
        lambda: model.objects.get_or_create(),
    ]
    for write in writes:
        with pytest.raises(ReadOnlyModelError, match=model._meta.db_table):
            write()


@pytest.mark.parametrize("model", SYSTEM_MODELS)
def test_system_models_are_unmanaged_and_have_no_permissions(model: type[models.Model]) -> None:
    assert not model._meta.managed
    assert tuple(model._meta.default_permissions) == ()


def test_models_match_the_tables_that_the_applier_makes(tmp_path: Path) -> None:
    connection = open_database(tmp_path / "db.sqlite3")
    Applier(connection).prepare()
    for model in SYSTEM_MODELS:
        rows = connection.execute(f"PRAGMA table_info({model._meta.db_table})").fetchall()
        made = {name: (bool(required or key), bool(key)) for _, name, _, required, _, key in rows}
        fields = model._meta.local_fields
        assert {f.column: (not f.null, f.primary_key) for f in fields} == made, model
    tables = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
    assert {name for (name,) in tables} == {model._meta.db_table for model in SYSTEM_MODELS}
    connection.close()


class StateTests(TestCase):
    def test_state_is_one_row(self) -> None:
        state = State.objects.using("default").get()
        assert state.applied_index > 0


class TestRouter:
    router = ReplicatedRouter()

    @pytest.fixture
    def _two_databases(self, settings: Any) -> None:
        settings.DATABASES = {"default": PLAIN, "shared": REPLICATED, "second": REPLICATED}

    @pytest.fixture
    def shop(self) -> Any:
        with isolate_apps("tests.raftdjango.integration.checks"):

            class Customer(models.Model):
                class Meta:
                    app_label = "checks"

            class Order(ReplicatedModel):
                tags = models.ManyToManyField("self")

                class Meta:
                    app_label = "checks"

            class Invoice(ReplicatedModel):
                replicated_alias = "second"

                class Meta:
                    app_label = "checks"

            yield Customer, Order, Invoice

    @pytest.mark.usefixtures("_two_databases")
    def test_models_are_routed_to_their_database(self, shop: Any) -> None:
        customer, order, invoice = shop
        through = order.tags.through
        for route in (self.router.db_for_read, self.router.db_for_write):
            assert [route(m) for m in (customer, order, through, invoice)] == [
                None,
                "shared",
                "shared",
                "second",
            ]

    @pytest.mark.usefixtures("_two_databases")
    def test_relations_across_databases_are_not_allowed(self, shop: Any) -> None:
        customer, order, invoice = (model() for model in shop)
        assert self.router.allow_relation(customer, customer) is None
        assert self.router.allow_relation(order, order) is True
        assert self.router.allow_relation(order, SimpleLazyObject(lambda: order)) is True
        assert self.router.allow_relation(order, customer) is False
        assert self.router.allow_relation(order, invoice) is False

    @pytest.mark.usefixtures("_two_databases")
    def test_tables_are_created_only_in_the_models_database(
        self, shop: Any, monkeypatch: Any
    ) -> None:
        by_name = {model._meta.model_name: model for model in shop}
        monkeypatch.setattr(apps, "get_model", lambda label, name: by_name[name])
        allowed = {
            name: [
                self.router.allow_migrate(alias, "checks", name)
                for alias in ("default", "shared", "second")
            ]
            for name in by_name
        }
        assert allowed == {
            "customer": [None, False, False],
            "order": [False, True, False],
            "invoice": [False, False, True],
        }

    @pytest.mark.usefixtures("_two_databases")
    def test_router_has_no_opinion_on_data_migrations_and_deleted_models(self) -> None:
        assert self.router.allow_migrate("shared", "checks") is None
        assert self.router.allow_migrate("shared", "checks", "gone") is None

    def test_router_has_no_opinion_if_default_is_replicated(self, settings: Any) -> None:
        settings.DATABASES = {"default": REPLICATED}
        assert self.router.allow_migrate("default", "auth", "user") is None
