"""The manual's example project `mysite`, with one model and one view."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from tests.raftdjango.ops.databases import rows
from tests.support.harness.cluster import STEADY
from tests.support.waiting import wait_until
from tests.system.recipes.machines import Machine

SETTINGS = """\
from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent
ALLOWED_HOSTS = [f"10.0.0.{number}" for number in range(10)]
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes"]
INSTALLED_APPS += ["django.contrib.staticfiles", "raftdjango", "shop"]
STATIC_URL = "static/"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}}
MIDDLEWARE = []
ROOT_URLCONF = "mysite.urls"
WSGI_APPLICATION = "mysite.wsgi.application"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
"""
STEADY_SETTINGS = f"RAFTDJANGO |= {STEADY}\nRAFTDJANGO['COMMIT_TIMEOUT_S'] = 30\n"
CONFIGURE = """
from raftdjango.settings import configure

configure(globals(), cache=True, uploads=True)
"""
NEW_FIELD = """\
from django.db import migrations, models

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.AddField("Order", "quantity", models.IntegerField(default=1))]
"""
CELERY_APP = """\
from celery import Celery

app = Celery("mysite")
app.config_from_object("django.conf:settings", namespace="CELERY")

@app.task(name="order")
def order():
    from shop.models import Order

    Order.objects.get_or_create(name="by a periodic task")
"""
CELERY_SETTINGS = """
INSTALLED_APPS += ["raftdjango.celery", "django_celery_beat", "django_celery_results"]
CELERY_BROKER_URL = "redis://10.0.0.9/0"
CELERY_BEAT_SCHEDULER = "raftdjango.celery.Scheduler"
CELERY_BEAT_SCHEDULE = {"order": {"task": "order", "schedule": 1}}
CELERY_WORKER_CONCURRENCY = 1
"""
FILES = {
    "manage.py": """\
import os
from django.core.management import execute_from_command_line

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
execute_from_command_line()
""",
    "mysite/__init__.py": "",
    "mysite/wsgi.py": """\
from django.core.wsgi import get_wsgi_application

application = get_wsgi_application()
""",
    "mysite/urls.py": """\
import os
from django.http import JsonResponse
from django.urls import path
from raftdjango.consistency import local
from shop.models import Order

def orders(request):
    if request.method == "POST":
        Order.objects.create(name=request.POST["name"])
    names = sorted(Order.objects.values_list("name", flat=True))
    return JsonResponse({"node": os.environ["RAFTDJANGO_NODE_ID"], "orders": names})

def visitor(request):
    return JsonResponse({"address": request.META["REMOTE_ADDR"], "scheme": request.scheme})

urlpatterns = [path("", orders), path("public", local()(orders)), path("visitor", visitor)]
""",
    "shop/__init__.py": "",
    "shop/models.py": """\
from django.db import models

class Order(models.Model):
    name = models.TextField()
""",
    "shop/migrations/__init__.py": "",
    "shop/migrations/0001_initial.py": """\
from django.db import migrations, models

class Migration(migrations.Migration):
    key = models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")
    fields = [("id", key), ("name", models.TextField())]
    operations = [migrations.CreateModel("Order", fields)]
""",
}


def await_archived(order: str, machine: Machine, run: Callable[[str], object]) -> None:
    """Wait until this order can be restored from `/archive`. `run` runs a shell command."""

    def has_it() -> bool:
        run("python manage.py raftctl backup /backup/latest --as-of latest --timeout 60")
        return (order,) in rows(machine.path("/backup/latest"), "SELECT name FROM shop_order")

    wait_until(lambda: list(machine.path("/archive").glob("**/*.base")), "the first base backup")
    wait_until(has_it, f"the order {order} in the archive")


def add_required_field(directory: Path) -> None:
    """Add a field whose migration makes the previous code's inserts fail."""
    field = "    quantity = models.IntegerField(default=1)\n"
    (directory / "shop/models.py").write_text(FILES["shop/models.py"] + field)
    (directory / "shop/migrations/0002_quantity.py").write_text(NEW_FIELD)


def write_project(directory: Path, settings: str, *, celery: bool = False) -> None:
    """Write the project, with `settings` as its production settings."""
    files = FILES | {
        "mysite/settings.py": SETTINGS + CELERY_SETTINGS * celery + CONFIGURE,
        "mysite/production.py": settings,
    }
    if celery:
        files["mysite/celery.py"] = CELERY_APP
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
