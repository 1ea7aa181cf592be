"""A deploy never offers a reversal that drops data which the new code uses."""

import pytest

from raftdjango.hosting.deploy.migration_plan import MigrationPlan, record_kept
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.tiny_shop import (
    ADD_NOTE,
    ADD_PAID,
    CREATE,
    ID,
    MODELS_3,
    NOTE,
    TOTAL,
    V1,
    V2,
    reverse,
)
from tests.raftdjango.hosting.deploy.tiny_site import migration, model

pytestmark = pytest.mark.extended


LINKS = "AddField('order', 'links', ManyToManyField('shop.Order'))"
LINE = f"CreateModel('Line', [{ID}, ('order', ForeignKey('shop.Order', CASCADE))])"
SEED = "RunPython(lambda *args: print('seed'), lambda *args: print('delete'))"
RAW_TABLE = """RunSQL('CREATE TABLE blog_post (id)', ['DROP TABLE IF EXISTS "blog_post"'])"""
RAW_COLUMN = "RunSQL('ALTER TABLE shop_order ADD note', 'ALTER TABLE shop_order DROP COLUMN note')"
WITH_NOTE = V1 | model("shop.Order", TOTAL, NOTE)


def second(name, *operations):
    return V1 | migration(name, *operations, after=["shop.0001"])


CASES = {
    "many-to-many": (second("shop.a", LINKS), second("shop.b", LINKS), "shop.Order.links"),
    "renamed later": (
        V2,
        second("shop.b", ADD_NOTE, "RenameField('order', 'note', 'memo')"),
        "shop.Order.note",
    ),
    "renamed app": (second("blog.a", LINE), second("news.a", LINE), "the table of blog.Line"),
    "data migration": (second("shop.a", SEED), second("shop.b", SEED), "RunPython"),
    "raw table": (second("shop.a", RAW_TABLE), V1 | model("blog.Post"), "the table blog_post"),
    "raw column": (second("shop.a", RAW_COLUMN), WITH_NOTE, "shop_order.note"),
    "database only": (
        second("shop.a", f"SeparateDatabaseAndState([{ADD_NOTE}, {ADD_PAID}])"),
        WITH_NOTE,
        "shop.Order.note",
    ),
    "partly used": (second("shop.a", ADD_NOTE, ADD_PAID), WITH_NOTE, "shop.Order.note"),
    "removed and added": (
        V2 | migration("shop.a", "RemoveField('order', 'note')", ADD_NOTE, after=["shop.0002"]),
        V2,
        "shop.Order.note",
    ),
}


@pytest.mark.parametrize(("deployed", "target", "loss"), CASES.values(), ids=CASES)
def test_reversal_is_not_offered(site, deployed, target, loss):
    site.deploy(deployed)
    with pytest.raises(OperationAborted, match=f"drop data that the code uses: [a-z ]*{loss}"):
        site.plan(site.build(target))


@pytest.mark.parametrize("initial", ["shop.0001", "shop.reset"])
def test_advice_after_a_reset_keeps_the_data(site, initial):
    aliases = ["other", "default"]
    site.deploy(V2, aliases=aliases)
    site.sql("INSERT INTO shop_order VALUES (1, 5, 'gift')", "other")
    reset = migration(initial, CREATE, ADD_NOTE) | migration("shop.paid", ADD_PAID, after=[initial])
    with pytest.raises(OperationAborted, match="Restore the migration files") as caught:
        site.plan(site.build(reset | MODELS_3, aliases=aliases), ["other"])
    assert "--reverse-migrations" not in str(caught.value)
    assert "--keep-migrations" not in str(caught.value)

    restored = site.build(V2 | MODELS_3, aliases=aliases)
    site.manage(restored, "makemigrations")
    assert site.plan(restored, aliases).reversal is None
    site.manage(restored, "migrate", "--database=other")
    assert site.sql("SELECT total, note, paid FROM shop_order", "other") == [(5, "gift", 0)]


def test_rollback_may_drop_a_column_after_copying_its_data_back(site):
    operations = [
        "RenameField('order', 'note', 'old')",
        ADD_NOTE,
        "RunSQL('UPDATE shop_order SET note = old', 'UPDATE shop_order SET old = note')",
        "RemoveField('order', 'old')",
    ]
    site.deploy(V2 | migration("shop.0003", *operations, after=["shop.0002"]))
    site.sql("INSERT INTO shop_order (total, note) VALUES (5, 'gift')")
    reverse(site, site.plan(site.build(V2)))
    assert site.sql("SELECT note FROM shop_order") == [("gift",)]


def test_column_of_a_kept_migration_is_not_added_again(site):
    site.deploy(second("shop.a", ADD_PAID))
    site.sql("INSERT INTO shop_order (total, paid) VALUES (5, 1)")
    record_kept([site], MigrationPlan(kept={"default": [["shop", "a"]]}))
    release = site.build(second("shop.b", ADD_PAID, ADD_NOTE) | MODELS_3)
    with pytest.raises(OperationAborted, match=r"add the column shop\.Order\.paid, which"):
        site.plan(release)

    drop = "RunSQL('ALTER TABLE shop_order DROP COLUMN paid')"
    assert site.plan(site.build(second("shop.b", drop, ADD_PAID, ADD_NOTE) | MODELS_3)).steps

    # This is the loss that the error prevents.
    site.manage(release, "migrate")
    assert site.sql("SELECT paid FROM shop_order") == [(0,)]
