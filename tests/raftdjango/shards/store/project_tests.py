"""Standard Django features with shards. `test_project.py` runs these with `manage.py test`."""

from __future__ import annotations

import io
import json
import sys
import tempfile
from contextlib import closing, nullcontext
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

from django.apps import apps
from django.contrib import admin
from django.contrib.auth.models import Permission, User
from django.contrib.contenttypes.management import inject_rename_contenttypes_operations
from django.contrib.contenttypes.models import ContentType
from django.contrib.contenttypes.prefetch import GenericPrefetch
from django.core import checks
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.core.management import CommandError, call_command
from django.db import OperationalError, connection, connections, migrations, transaction
from django.db.migrations.loader import MigrationLoader
from django.db.models import Exists, OuterRef, Prefetch, Subquery, prefetch_related_objects
from django.forms import modelform_factory
from django.template import engines
from django.template.response import SimpleTemplateResponse
from django.test import Client, TestCase, TransactionTestCase, override_settings
from django.utils.timezone import localtime

from raftdjango.shards import NoShardChosen, all_shards, shard
from raftdjango.shards.models import ShardKey
from tests.raftdjango.shards.store.shop.models import Label, Line, Note, Order
from tests.raftdjango.shards.store.tenants.models import Bookmark, Tenant

ORDERS = "/admin/shop/order/"


def fill(test: Any) -> None:
    """Give three tenants an order each. The first and the last share a shard."""
    test.user = User.objects.create_superuser("boss")
    test.tenants = [Tenant.objects.create(name=name) for name in ("a", "<b>", "c")]
    test.orders = []
    for tenant in test.tenants:
        with shard(tenant.pk):
            order = Order.objects.create(tenant=tenant, user=test.user, title=f"of {tenant}")
            order.line_set.create()
            order.labels.create(name="red")
            order.notes.create(text=f"on {tenant}")
            test.orders.append(order)


def found() -> list[str]:
    return [message.id for message in checks.run_checks()]


class Filled(TestCase):
    databases = "__all__"

    def setUp(self) -> None:
        fill(self)


class Relations(Filled):
    def test_generic_relations_work_within_a_shard(self) -> None:
        order = self.orders[1]
        with shard(order.tenant_id) as alias:
            line = Line.objects.get()
            Note.objects.create(target=line, text="on a line")
            notes = Note.objects.order_by("pk")
            for queryset in (
                notes,
                notes.prefetch_related("target"),
                notes.prefetch_related(GenericPrefetch("target", [Line.objects.all()])),
                notes.select_related("content_type"),
            ):
                assert [note.target for note in queryset] == [order, line]
            assert notes.get(order=order).content_type == ContentType.objects.get_for_model(Order)
            again = Order.objects.prefetch_related("notes", "user").get(notes__text="on <b>")
            with self.assertNumQueries(0, using=alias), self.assertNumQueries(0):
                assert (len(again.notes.all()), again.user) == (1, self.user)
            with (
                self.assertRaisesMessage(ValueError, "shop.Order instance belongs to 'shard_0'"),
                transaction.atomic(using=alias),
            ):
                Note.objects.create(target=self.orders[0])
        assert order.notes.get().target == order
        order.delete()
        assert Note.objects.using(alias).get().text == "on a line"

    def test_a_generic_foreign_key_reaches_another_database(self) -> None:
        with shard(self.tenants[1].pk):
            Note.objects.create(target=self.user, text="on a user")
            Bookmark.objects.create(target=self.orders[1])
            assert Note.objects.get(text="on a user").target == self.user
            assert Bookmark.objects.get().target == self.orders[1]
        self.assertRaises(NoShardChosen, getattr, Bookmark.objects.get(), "target")

    def test_a_renamed_model_keeps_its_content_type(self) -> None:
        self.addCleanup(ContentType.objects.clear_cache)
        before = ContentType.objects.get_for_model(Label).pk
        migration = migrations.Migration("0002", "shop")
        migration.operations = [migrations.RenameModel("Label", "Tag")]
        state = MigrationLoader(connection).project_state()
        inject_rename_contenttypes_operations([(migration, False)], state.apps)
        migration.apply(state.clone(), connection.schema_editor())
        assert ContentType.objects.get(pk=before).model == "tag"
        migration.unapply(state, connection.schema_editor())
        assert ContentType.objects.get(pk=before).model == "label"

    def test_checks_report_lookups_that_span_databases(self) -> None:
        assert found() == []
        for option, value, count in (
            ("search_fields", ["^user__email", "user__pk__exact", "line__order__tenant__name"], 2),
            ("list_filter", ["user__is_staff", ("tenant__name", admin.EmptyFieldListFilter)], 2),
            ("list_display", ["tenant", "tenant_id", "user", "user__email", "__str__"], 2),
            ("list_filter", [("user", admin.RelatedOnlyFieldListFilter)], 1),
            ("ordering", ["-tenant"], 1),
            ("date_hierarchy", "user__date_joined", 1),
        ):
            with mock.patch.object(admin.site.get_model_admin(Order), option, value):
                assert found() == ["raftdjango.W027"] * count, option
        with mock.patch.object(admin.site.get_model_admin(User), "search_fields", ["order__title"]):
            assert found() == ["raftdjango.W027"]
        with mock.patch.dict(vars(Order.notes.field), related_model=Bookmark):
            assert "raftdjango.W026" in found()


class TwoShards(Filled):
    """Querysets and instances that meet a shard other than their own."""

    def setUp(self) -> None:
        super().setUp()
        self.first = shard(self.tenants[0].pk)
        self.second = shard(self.tenants[1].pk)

    def test_prefetching_finds_the_rows_of_every_shard(self) -> None:
        def related(order: Order) -> list[Any]:
            return [
                [line.order for line in order.line_set.all()],
                list(order.labels.all()),
                list(order.labels.filter(name="red")),
                [note.target for note in order.notes.all()],
                order.tenant,
            ]

        labels = Label.objects.prefetch_related("order_set")
        lookups = ["line_set__order", Prefetch("labels", labels), "notes__target", "tenant"]
        expected = [related(order) for order in self.orders]
        for block in (nullcontext(), self.first, self.second):
            orders = [
                Order.objects.using(order._state.db).get(pk=order.pk) for order in self.orders
            ]
            notes = [order.notes.get() for order in orders]
            with block:
                prefetch_related_objects(orders, *lookups)
                prefetch_related_objects(notes, GenericPrefetch("target", [Order.objects.all()]))
            assert [related(order) for order in orders] == expected
            assert [note.target for note in notes] == orders
            with self.assertNumQueries(0, using="shard_1"):
                assert list(orders[1].labels.all()[0].order_set.all()) == [orders[1]]
        with self.second:  # The prefetch has not tied its queryset to a shard.
            assert list(labels.all()) == expected[1][1]

    def test_a_queryset_is_not_evaluated_in_another_shard(self) -> None:
        template = engines["django"].from_string("{{ orders.all|length }}")
        with self.first as alias:
            orders = Order.objects.all()
            of_user = self.user.order_set.all()
            users = User.objects.prefetch_related("order_set")
            iterator = Order.objects.iterator()
            raw = Order.objects.raw("SELECT * FROM shop_order")
            page = SimpleTemplateResponse(template, {"orders": orders})
        for number, mistake in enumerate(
            (
                lambda: list(orders),
                lambda: list(of_user),
                lambda: list(users),
                lambda: next(iterator),
                page.render,
                orders.count,
                orders.exists,
                orders.first,
                orders.delete,
                lambda: orders.update(title=""),
                lambda: orders.get_or_create(title=""),
                lambda: list(Line.objects.filter(order__in=orders)),
                lambda: list(Line.objects.filter(Exists(orders))),
                lambda: list(Order.objects.all() | orders),
                lambda: list(Order.objects.union(orders)),
            )
        ):
            with (
                self.subTest(number),
                self.assertRaisesMessage(RuntimeError, "built for 'shard_0'"),
                self.second as other,
                transaction.atomic(using=other),
            ):
                mistake()
        self.assertRaises(NoShardChosen, orders.count)
        with self.second:
            assert list(orders.using(alias)) == list(raw) == self.orders[::2]
        with self.first:
            assert list(orders) == self.orders[::2]

    def test_one_query_cannot_span_shards(self) -> None:
        first, second = (Order.objects.using(alias) for alias in all_shards())
        labels = self.orders[1].labels.values("name")
        for build in (
            lambda: first | second,
            lambda: first.union(second),
            lambda: first.filter(Exists(second)),
            lambda: first.annotate(label=Subquery(labels)),
        ):
            with self.second, self.assertRaisesMessage(RuntimeError, "cannot span shards"):
                list(build())

    def test_a_queryset_without_a_shard_serves_every_shard(self) -> None:
        orders = Order.objects.all()
        with self.first:
            users = User.objects.prefetch_related("groups")
            with_lines = orders.filter(Exists(Line.objects.filter(order=OuterRef("pk"))))
            assert [with_lines.using(alias).count() for alias in all_shards()] == [2, 1]
            assert orders.count() == 2
        with self.second:
            assert (orders.count(), list(users)) == (1, [self.user])

    def test_classes_that_are_defined_during_a_request_serve_every_shard(self) -> None:
        directory = self.enterContext(tempfile.TemporaryDirectory())
        self.enterContext(mock.patch.object(sys, "path", [directory, *sys.path]))
        Path(directory, "late_views.py").write_text(
            f"from {Order.__module__} import Order\nqueryset = Order.objects.exclude(title='')"
        )
        with self.first:
            views = import_module("late_views")
            form_class = modelform_factory(Line, fields=["order"])
            form = form_class()
        with self.second:
            assert list(views.queryset.all()) == [self.orders[1]]
            assert "of &lt;b&gt;" in str(form_class())
            self.assertRaisesMessage(RuntimeError, "built for 'shard_0'", str, form)

    def test_an_iterator_stays_in_its_shard(self) -> None:
        with self.first:
            orders = Order.objects.prefetch_related("notes__target").iterator(chunk_size=1)
            next(orders)
        with self.second:
            assert [order.notes.all()[0].target for order in orders] == [self.orders[2]]

    def test_a_generator_does_not_choose_the_shard_of_its_caller(self) -> None:
        def counts() -> Any:
            with self.second:
                yield Order.objects.count()
                yield Order.objects.count()

        with self.first, closing(counts()) as generator:
            assert next(generator) == 1
            self.assertRaisesMessage(NoShardChosen, "counts() has yielded", Order.objects.count)
            assert Order.objects.using("shard_0").count() == 2
            assert list(generator) == [1]
            assert Order.objects.count() == 2


class Admin(Filled):
    def setUp(self) -> None:
        super().setUp()
        self.client.force_login(self.user)

    def choose(self, number: int, page: str = ORDERS) -> Any:
        return self.client.post(page, {"_shard_key": self.tenants[number].pk})

    def test_common_admin_options_work_in_a_shard(self) -> None:
        self.choose(1)
        order = self.orders[1]
        line = order.line_set.get()
        note = order.notes.get()
        suggest = "/admin/autocomplete/?app_label=shop&model_name=order&field_name="
        for page, text in {
            ORDERS: "boss",
            f"{ORDERS}?o=2&_facets=True&user__id__exact={self.user.pk}": "of &lt;b&gt;",
            f"{ORDERS}?q=red&created__year={localtime(order.created).year}": "of &lt;b&gt;",
            f"{ORDERS}{order.pk}/change/": "on &lt;b&gt;",
            f"{ORDERS}{order.pk}/delete/": "on &lt;b&gt;",
            f"{ORDERS}?_popup=1&_to_field=id": "of &lt;b&gt;",
            f"{suggest}labels": "red",
            f"{suggest}user": "boss",
            "/admin/shop/line/?_facets=True": "of &lt;b&gt;",
            f"/admin/shop/line/{line.pk}/change/": "of &lt;b&gt;",
            f"/admin/shop/note/?content_type__id__exact={note.content_type_id}": "of &lt;b&gt;",
            f"/admin/auth/user/{self.user.pk}/delete/": "boss",
        }.items():
            with self.subTest(page):
                self.assertContains(self.client.get(page), text)
        form = {"title": "new", "user": self.user.pk, "labels": order.labels.get().pk}
        for prefix, field in (("line_set", "amount"), ("shop-note-content_type-object_id", "text")):
            form |= {f"{prefix}-TOTAL_FORMS": 1, f"{prefix}-INITIAL_FORMS": 0}
            form[f"{prefix}-0-{field}"] = 7
        self.client.post(f"{ORDERS}add/", form)
        new = Order.objects.using("shard_1").get(
            line__amount=7, notes__text="7", labels__name="red"
        )
        assert new.tenant == self.tenants[1]
        self.assertContains(self.client.get(f"{ORDERS}{new.pk}/history/"), "Added")
        self.client.post(ORDERS, {"action": "rename", "_selected_action": new.pk})
        deletion = {"action": "delete_selected", "_selected_action": new.pk}
        self.assertContains(self.client.post(ORDERS, deletion), "renamed")
        self.client.post(ORDERS, {**deletion, "post": "yes"})
        assert [model.objects.using("shard_1").count() for model in (Order, Line, Note)] == [
            1,
            1,
            1,
        ]

    def test_staff_choose_the_tenant(self) -> None:
        self.assertContains(self.client.get("/admin/"), "&lt;b&gt;</option>")
        self.assertContains(self.client.get(ORDERS), "Choose a tenant", status_code=409)
        for number, order in enumerate(self.orders):
            self.assertRedirects(self.choose(number, f"{ORDERS}?q=of"), f"{ORDERS}?q=of")
            page = self.client.get(ORDERS, headers={"Tenant": "own"})
            assert list(page.context["cl"].result_list) == [order]
            self.assertContains(page, f'value="{order.tenant_id}" selected')
        self.assertRedirects(self.choose(0, f"{ORDERS}{order.pk}/change/"), "/admin/")
        assert self.client.get("/key", headers={"Tenant": "own"}).content == b"own"
        assert self.client.post(ORDERS, {"_shard_key": "another"}).status_code == 403

    async def test_tenant_can_be_selected_under_asgi(self) -> None:
        await self.async_client.aforce_login(self.user)
        assert (await self.async_client.get(ORDERS)).status_code == 409
        await self.async_client.post(ORDERS, {"_shard_key": self.tenants[2].pk})
        self.assertContains(await self.async_client.get(ORDERS), "of c")

    def test_tenant_selection_ends_when_the_permission_is_revoked(self) -> None:
        self.choose(1)
        User.objects.update(is_superuser=False)
        self.user.user_permissions.add(Permission.objects.get(codename="view_order"))
        self.client.defaults["HTTP_TENANT"] = str(self.tenants[0].pk)
        self.choose(2)
        page = self.client.get(ORDERS, follow=True)
        assert list(page.context["cl"].result_list) == self.orders[:1]
        self.assertNotContains(page, "_shard_key")

    def test_form_of_an_ended_selection_is_not_saved_for_another_tenant(self) -> None:
        self.client = Client(enforce_csrf_checks=True, headers={"Tenant": str(self.tenants[0].pk)})
        self.client.force_login(self.user)
        self.client.get("/admin/")

        def form(**fields: Any) -> dict[str, Any]:
            return {"csrfmiddlewaretoken": self.client.cookies["csrftoken"].value, **fields}

        self.client.post(ORDERS, form(_shard_key=self.tenants[1].pk))
        stale = form(name="late")
        page = "/admin/shop/label/add/"
        self.tenants[1].delete()
        assert self.client.post(page, stale).status_code == 403
        assert self.client.get(page, follow=True).status_code == 200
        assert self.client.post(page, stale).status_code == 403
        assert self.client.post(page, form(name="new")).status_code == 302

    def test_form_rendered_before_a_tenant_was_selected_is_rejected(self) -> None:
        self.client = Client(enforce_csrf_checks=True)
        self.client.force_login(self.user)
        self.client.get("/admin/")
        assert self.choose(0).status_code == 403
        form = {"csrfmiddlewaretoken": self.client.cookies["csrftoken"].value, "name": "stale"}
        choice = {**form, "_shard_key": self.tenants[0].pk}
        assert self.client.post(ORDERS, choice).status_code == 302
        assert self.client.post("/admin/shop/label/add/", form).status_code == 403


def run(*arguments: str) -> tuple[str, str]:
    out, err = io.StringIO(), io.StringIO()
    call_command(*arguments, stdout=out, stderr=err)
    return out.getvalue(), err.getvalue()


class Commands(TransactionTestCase):
    databases = "__all__"

    def setUp(self) -> None:
        fill(self)
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_a_missing_table_is_explained(self) -> None:
        with shard(self.tenants[0].pk):
            for query, model in (
                (Order.objects.filter(user__username="boss").get, "auth.User, which is not"),
                (Order.objects.filter(user__in=User.objects.all()).delete, "auth.User"),
                (lambda: next(Order.objects.order_by("tenant").iterator()), "tenants.Tenant"),
                (Note.objects.filter(content_type__model="order").count, "contenttypes"),
                (User.objects.filter(order__title="").get, "shop.Order, which is sharded"),
                (Tenant.objects.using("shard_0").create, "tenants.Tenant"),
                (lambda: Label.objects.using("default").update(name=""), "shop.Label"),
            ):
                with self.assertRaisesRegex(
                    OperationalError, f"uses {model}.* cannot span a shard"
                ):
                    query()
            users = list(User.objects.filter(username="boss").values_list("pk", flat=True))
            assert Order.objects.filter(user__in=users).count() == 2
        with transaction.atomic(using="shard_0"):
            connections["shard_0"].cursor().execute("DROP TABLE shop_line")
            lines = Line.objects.using("shard_0")
            self.assertRaisesMessage(OperationalError, "has unapplied migrations", lines.count)
            transaction.set_rollback(True, using="shard_0")

    def test_commands_warn_about_the_databases_that_they_skip(self) -> None:
        for command, advice in (
            (["dumpdata"], "raftctl backup DIRECTORY --all"),
            (["dumpdata", "shop.Order"], "each shard separately"),
            (["dumpdata", "--exclude=shop"], "--uploads DIRECTORY"),
            (["showmigrations"], "migrate --plan"),
            (["sqlflush"], "--database shard_0"),
            (["sqlmigrate", "shop", "0001"], "--database shard_0"),
        ):
            assert advice in run(*command)[1]
            assert run(*command, "--database=default")[1] == ""
        assert run("dumpdata", "auth")[1] == ""
        assert "shop_order" in run("sqlflush", "--database=shard_0")[0]
        assert "Database shard_1" in run("migrate", "--plan")[0]

    def test_dumps_of_all_databases_restore_the_site(self) -> None:
        self.tenants[0].logo.save("logo.txt", ContentFile(b"A"))
        options = ["--natural-foreign", "--exclude=contenttypes", "--exclude=auth.permission"]
        dumps = {
            alias: f"{self.directory}/{alias}.json" for alias in connections if alias != "files"
        }
        for alias, file in dumps.items():
            run("dumpdata", *options, f"--database={alias}", f"--output={file}")
        run("raftfiles", "export", f"{self.directory}/files")
        assert "--database shard_0" in run("loaddata", dumps["shard_1"])[1]
        assert "--database shard_keys" in run("loaddata", dumps["shard_keys"])[1]
        keys = json.loads(Path(dumps["shard_keys"]).read_text())
        keys[0]["fields"]["database"] = "shard_7"
        (other := self.directory / "other.json").write_text(json.dumps(keys))
        with self.assertRaisesMessage(CommandError, "flush --all"):
            run("loaddata", str(other), "--database=shard_keys")

        assert run("flush", "--all", "--no-input")[1] == ""
        assert not (ShardKey.objects.exists() or default_storage.exists("logo.txt"))
        assert not any(Order.objects.using(alias).exists() for alias in all_shards())
        assert "raftfiles import" in run("loaddata", dumps.pop("default"))[1]
        for alias, file in dumps.items():
            assert run("loaddata", file, f"--database={alias}")[1] == ""
        run("raftfiles", "import", f"{self.directory}/files")
        assert Tenant.objects.get(name="a").logo.read() == b"A"
        with shard(self.tenants[1].pk):
            order = Note.objects.get().target
            assert (order, order.user.username) == (self.orders[1], "boss")

    def test_after_a_flush_no_new_user_has_an_old_order(self) -> None:
        for named in ([], ["--database=default"]):
            assert "The shards still contain data" in run("flush", "--no-input", *named)[1]
            assert User.objects.create(username="new").pk > self.user.pk
            assert Tenant.objects.create().pk > self.tenants[-1].pk
        assert "uploaded files" in run("flush", "--no-input", "--database=files")[1]
        self.assertRaises(CommandError, run, "flush", "--all", "--database=default")
        with mock.patch("builtins.input", return_value="no"):
            assert "cancelled" in run("flush", "--all")[0]
        assert "no shard key will refer" in run("flush", "--no-input", "--database=shard_keys")[1]
        with mock.patch("builtins.input", return_value="yes") as question:
            run("flush", "--all")
        question.assert_called_once()
        assert "shards" not in run("flush", "--no-input")[1]
        assert User.objects.create().pk == 1

    def test_a_file_of_one_test_does_not_reach_the_next(self) -> None:
        default_storage.save("left.txt", ContentFile(b"A"))
        run("flush", "--no-input", "--database=files")
        assert default_storage.exists("left.txt")
        self._fixture_teardown()  # type: ignore[attr-defined]
        assert default_storage.save("left.txt", ContentFile(b"B")) == "left.txt"

    def test_check_warns_that_dbbackup_omits_databases(self) -> None:
        installed = apps.is_installed
        with mock.patch.object(apps, "is_installed", lambda a: a == "dbbackup" or installed(a)):
            (warning,) = checks.run_checks()
            assert "instead: shard_keys, shard_0, shard_1, files" in warning.msg
            with override_settings(DBBACKUP_DATABASES=["default"]):
                assert found() == []
