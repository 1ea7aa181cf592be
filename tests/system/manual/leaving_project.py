"""A project that uses most of raftdjango, and its settings after removing raftdjango."""

FILES = {
    "manage.py": """
import os
from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
""",
    "tasks.py": """
import json
import os
from pathlib import Path
from celery import Celery

os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
app = Celery()
app.config_from_object("django.conf:settings", namespace="CELERY")

@app.task(bind=True)
def remind(self, name):
    Path(f"{self.request.id}.tmp").write_text(json.dumps([name, self.request.eta]))
    Path(f"{self.request.id}.tmp").rename(f"{self.request.id}.done")
""",
    "shop/__init__.py": "",
    "shop/migrations/__init__.py": "",
    "shop/models.py": """
from django.db import models

class Order(models.Model):
    placed = models.DateTimeField(auto_now_add=True)
    details = models.JSONField(default=dict)
    invoice = models.FileField()

class Coupon(models.Model):
    code = models.TextField(primary_key=True)
    percent = models.IntegerField()
""",
}
COMMON = """
from pathlib import Path

BASE_DIR = Path(__file__).parent
SECRET_KEY = "only for the tests"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "shop"]
SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"
MEDIA_ROOT = BASE_DIR / "export/uploads/default"

def sqlite(name):
    return {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / name}

DATABASES = {"default": sqlite("db.sqlite3")}
"""
REPLICATED = """
INSTALLED_APPS += ["rest_framework", "raftdjango"]
RAFTDJANGO = {"COMMIT_TIMEOUT_S": 60}
for database in DATABASES.values():
    database["ENGINE"] = "raftdjango.backends.sqlite3"
"""
SECOND_DATABASE = 'DATABASES["second"] = sqlite("second.sqlite3")\n'
EXPORTED_SQLITE = (
    'DATABASES = {name: sqlite(f"export/{name}.sqlite3") for name in ("default", "second")}\n'
)
SHARDS_AND_BROKER = """
from raftdjango.shards import shard_databases

configure(globals(), cache=True, channels=True)
DATABASES |= shard_databases(2, BASE_DIR, apps=["shop"])
DATABASE_ROUTERS = ["raftdjango.shards.ShardRouter"]
INSTALLED_APPS += ["raftdjango.shards", "raftdjango.celery"]
CELERY_BROKER_URL = "raftdjango://"
"""

MIGRATE = """
from importlib import invalidate_caches
from django.core.management import call_command

call_command("makemigrations", "shop")
invalidate_caches()
call_command("migrate")
"""
USE_CACHE_AND_CHANNELS = """
from asgiref.sync import async_to_sync
from channels.layers import get_channel_layer
from django.core.cache import cache

with cache.lock("lock"):
    assert cache.set("page:1", 1, None, nx=True)
assert cache.ttl("page:1") is None
assert cache.delete_pattern("page:*") == 1
async_to_sync(get_channel_layer().send)("news", {"type": "hello"})
assert async_to_sync(get_channel_layer().receive)("news") == {"type": "hello"}
"""
SAVE_SESSION = """
from django.contrib.sessions.backends.cached_db import SessionStore

session = SessionStore()
session["user"] = "ada"
session.save()
"""
CHECK_SESSION = """
from django.contrib.sessions.backends.cached_db import SessionStore

assert SessionStore(Session.objects.get().pk)["user"] == "ada"
"""
ADD_TRIGGER = """
from django.db import connection

with connection.cursor() as cursor:
    cursor.execute("CREATE TABLE audit (id integer PRIMARY KEY)")
    cursor.execute(
        "CREATE TRIGGER audit_orders AFTER INSERT ON shop_order "
        "BEGIN INSERT INTO audit VALUES (new.id); END"
    )
"""
ADD_AUDITED_ORDER = """
from django.db import connection

order = Order.objects.create()
with connection.cursor() as cursor:
    print(cursor.execute("SELECT count(*) FROM audit WHERE id = %s", [order.pk]).fetchone()[0])
"""
FILL_SHARDS = """
from django.core.files.base import ContentFile
from raftdjango.locks import lock
from raftdjango.shards import shard
from tasks import remind

with lock("import"):
    user = User.objects.create(username="ada")
user.user_permissions.set(Permission.objects.filter(codename__in=["view_cluster", "add_order"]))
for tenant in (1, 2):
    with shard(tenant):
        order = Order(details={"tenant": tenant, "note": " \\x01 ü\\n"})
        order.invoice.save(f"invoices/{tenant}.txt", ContentFile(f"invoice {tenant}"))
        Coupon.objects.create(code="welcome", percent=10 * tenant)
remind.apply_async(["now"], task_id="now")
remind.apply_async(["later"], task_id="later", countdown=1)
"""
DESCRIBE = """
print(list(User.objects.values_list("pk", "date_joined", "user_permissions").order_by("user_permissions")))
orders = [order for alias in {aliases} for order in Order.objects.using(alias)]
for order in sorted(orders, key=lambda order: order.pk):
    print(order.pk, order.placed.isoformat(), sorted(order.details.items()), order.invoice.read())
"""
