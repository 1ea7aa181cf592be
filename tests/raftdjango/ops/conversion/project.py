"""The files of a project that runs on PostgreSQL and does not know about raftdjango."""

MANAGE = """
import os
from django.core.management import execute_from_command_line

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "mysite.settings")
execute_from_command_line()
"""
SETTINGS = """
import os
from pathlib import Path

BASE_DIR = Path(__file__).parent.parent
SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.contenttypes", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
MEDIA_ROOT = BASE_DIR / "media"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": os.environ["PGDATABASE"],
        "TIME_ZONE": "Asia/Tokyo",
    }
}
CACHES = {
    "default": {
        "BACKEND": "django.core.cache.backends.filebased.FileBasedCache",
        "LOCATION": BASE_DIR / "cache",
    },
    "table": {"BACKEND": "django.core.cache.backends.db.DatabaseCache", "LOCATION": "cached"},
}
"""
MARIADB_SETTINGS = """
import pymysql

pymysql.install_as_MySQLdb()
DATABASES["default"].update(ENGINE="django.db.backends.mysql", HOST={socket!r}, USER="site")
"""
MODELS = """
from ipaddress import ip_network
from django.db import models

class LossyField(models.TextField):
    def from_db_value(self, value, expression, connection):
        return value[:3]

class NetworkField(models.Field):
    def db_type(self, connection):
        return "cidr" if connection.vendor == "postgresql" else "text"

    def from_db_value(self, value, expression, connection):
        return value and ip_network(value)

    def get_prep_value(self, value):
        return value and str(value)

class NoRows(models.Manager):
    def get_queryset(self):
        return super().get_queryset().none()

class Tag(models.Model):
    id = models.UUIDField(primary_key=True)

class Item(models.Model):
    name = models.CharField(max_length=50)
    price = models.DecimalField(max_digits=20, decimal_places=8, null=True)
    weight = models.FloatField(null=True)
    rating = models.FloatField(default=0.1 + 0.2)
    data = models.JSONField(null=True)
    content = models.BinaryField(null=True)
    duration = models.DurationField(null=True)
    day = models.DateField(null=True)
    time = models.TimeField(null=True)
    address = models.GenericIPAddressField(null=True)
    network = NetworkField(null=True)
    lossy = LossyField(default="complete")
    photo = models.FileField(default="a.png")
    stock = models.PositiveIntegerField(default=1)
    is_sold = models.BooleanField(default=True)
    changed = models.DateTimeField(auto_now=True)
    upper = models.GeneratedField(
        expression=models.functions.Upper("name"), output_field=models.TextField(), db_persist=True
    )
    tags_with_a_name_so_long_that_postgresql_gets_a_shortened_table_name = models.ManyToManyField(Tag)
    hidden = NoRows()
    objects = models.Manager()

    class Meta:
        constraints = [
            models.CheckConstraint(condition=models.Q(stock__lt=100), name="small_stock"),
            models.UniqueConstraint(
                fields=["name"], name="deferred_name", deferrable=models.Deferrable.DEFERRED
            ),
        ]

class Book(Item):
    kind = models.ForeignKey("contenttypes.ContentType", models.CASCADE)

class Offer(Item):
    class Meta:
        proxy = True

class Line(models.Model):
    pk = models.CompositePrimaryKey("item", "number")
    item = models.ForeignKey(Item, models.CASCADE)
    number = models.IntegerField()

class Note(models.Model):
    text = models.TextField()

class Legacy(models.Model):
    class Meta:
        managed = False
        db_table = "legacy"
"""
FILL = """
import datetime, uuid
from django.contrib.contenttypes.models import ContentType
from django.core.management import call_command
from django.db.models import F, JSONField, Value
from shop.models import *

call_command("makemigrations", "shop")
call_command("migrate")
call_command("createcachetable")
ContentType.objects.update(id=F("id") + 100)
book = Book.objects.create(
    name="book", price="12.5", weight=1e-300, data={"é": ["ü", 1.5]}, content=bytes(range(256)),
    duration=datetime.timedelta(-3, 2, 1), day="0001-01-01", time="01:02:03.000004",
    address="::1", network="10.0.0.0/8", kind=ContentType.objects.get(model="book"),
)
Tag.objects.create(id=uuid.uuid4()).item_set.add(book)
Line.objects.create(item=book, number=7)
Item.objects.create(name="json null", data=Value(None, JSONField()))
Item.objects.create(name="sql null")
Item.objects.create(name="deleted").delete()
Item.objects.update(changed="2020-01-02 03:04:05.678901Z")
Note.objects.create().delete()
"""
DESCRIBE = """
import datetime
from django.apps import apps
from django.contrib.contenttypes.models import ContentType
from django.core.cache import caches
from django.db.migrations.recorder import MigrationRecorder
from shop.models import *

models = set(apps.get_app_config("shop").get_models(include_auto_created=True)) - {Legacy}
querysets = [model.objects.all() for model in sorted(models, key=str)]
querysets.append(ContentType.objects.filter(app_label="shop"))
querysets.append(MigrationRecorder.Migration.objects.filter(app="shop"))
for queryset in querysets:
    for row in queryset.order_by("pk").values_list():
        print([v.astimezone(datetime.UTC) if type(v) is datetime.datetime else v for v in row])
print(Item.objects.get(data__isnull=True).name, Item.objects.get(data={"é": ["ü", 1.5]}).name)
print(Item.objects.filter(lossy="complete").count(), caches["table"].get("missing"))
print("Next keys:", Item.objects.create(name="next").pk, Note.objects.create().pk)
"""
MIGRATION = """
from django.db import migrations

def run(apps, schema_editor):
{body}

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunPython(run)]
"""
FILES = {
    "manage.py": MANAGE,
    "mysite/__init__.py": "",
    "mysite/settings.py": SETTINGS,
    "shop/__init__.py": "",
    "shop/models.py": MODELS,
}
