"""A model change without a migration stops a deploy if it makes an insert fail on stock SQLite."""

import pytest

from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.hosting.deploy.tiny_shop import (
    ADD_PAID,
    CREATE,
    NOTE,
    V1,
)
from tests.raftdjango.hosting.deploy.tiny_site import IMPORTS, migration, model

pytestmark = pytest.mark.extended


INSERT = """
from django.core.management import call_command
from django.db import IntegrityError
from shop.models import Order
call_command("migrate")
fields = [field for field in Order._meta.fields if not field.auto_created]
try:
    Order.objects.create(**{field.name: None if field.null else 1 for field in fields})
except IntegrityError as error:
    print(error)
"""
NULLABLE = model("shop.Order", "total = IntegerField(null=True)")
EMPTY = model("shop.Order")
ALLOW_NULL = "AlterField('order', 'total', IntegerField(null=True))"
DEFAULT = "AlterField('order', 'total', IntegerField(db_default=0))"
GENERATED = "AddField('order', 'twice', GeneratedField(expression=F('total') * 2, output_field=IntegerField(), db_persist=False))"
INHERITED = f"""{IMPORTS}
class Base(Model):
    total = IntegerField(null=True)
    class Meta: abstract = True
class Order(Base): pass
"""
PROXY = V1["shop/models.py"] + "class Open(Order):\n    class Meta: proxy = True"
CHILD = "CreateModel('Gift', [('order_ptr', OneToOneField('shop.Order', CASCADE, parent_link=True, primary_key=True))], bases=('shop.order',))"


def pending(operation):
    return migration("shop.0002", operation, after=["shop.0001"])


def slow(*values):
    return pytest.param(*values, marks=pytest.mark.slow)


CASES = {
    "null": ([], NULLABLE, True),
    "removed": ([], EMPTY, True),
    "null with its migration": ([], NULLABLE | pending(ALLOW_NULL), False),
    "added and removed": ([], pending(ADD_PAID), True),
    "removed with a default": ([DEFAULT], EMPTY, False),
    "only the table allows null": ([f"SeparateDatabaseAndState([{ALLOW_NULL}])"], EMPTY, False),
    "only the state allows null": ([f"SeparateDatabaseAndState([], [{ALLOW_NULL}])"], EMPTY, True),
    "null with a default": slow([DEFAULT], NULLABLE, True),
    "removed with a pending default": slow([], EMPTY | pending(DEFAULT), False),
    "removed with its migration": slow([], EMPTY | pending("RemoveField('order', 'total')"), False),
    "generated": slow([GENERATED], {}, False),
    "automatic key": slow([], model("shop.Order", "total = IntegerField(primary_key=True)"), False),
    "abstract parent": slow([], {"shop/models.py": INHERITED}, True),
    "children": slow([CHILD], {"shop/models.py": f"{PROXY}\nclass Gift(Order): pass"}, False),
}


def insert_fails(site, release):
    return "NOT NULL constraint failed" in site.manage(release, "shell", "-c", INSERT)


@pytest.mark.parametrize(("operations", "changes", "fails"), CASES.values(), ids=CASES)
def test_deploy_stops_if_an_insert_would_fail(site, operations, changes, fails):
    deployed = V1 | migration("shop.0001", CREATE, *operations)
    site.deploy(deployed)
    release = site.build(deployed | changes)
    if fails:
        with pytest.raises(OperationAborted, match="which the database would"):
            site.plan(release)
    else:
        assert site.plan(release).warnings == []
        assert site.process_count == 1
    assert insert_fails(site, release) == fails


def test_problem_that_the_site_already_has_does_not_block_a_deploy(site):
    drifted = V1 | model("shop.Order", NOTE)
    site.deploy(drifted)
    hotfix = site.build(drifted)
    assert "'manage.py makemigrations shop'" in site.plan(hotfix).warnings[0]
    site.manage(hotfix, "makemigrations", "shop", "--no-input")
    assert site.plan(hotfix).warnings == []
    assert not insert_fails(site, hotfix)


def test_tables_that_the_model_may_never_write_to_are_ignored(site):
    site.deploy(V1)
    unmanaged = {"shop/models.py": f"{IMPORTS}class Order(Model):\n    class Meta: managed = False"}
    assert site.plan(site.build(V1 | unmanaged)).warnings == []
    router = "class Router: db_for_write = lambda *args: 'other'\nDATABASE_ROUTERS = [Router()]"
    routed = site.build(V1 | EMPTY, aliases=["default", "other"], settings=router)
    assert site.plan(routed).warnings == []
