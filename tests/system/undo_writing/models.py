from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.core.files.storage import storages
from django.db import models


class Base(models.Model):
    class Meta:
        abstract = True

    def __str__(self):
        return str(self.pk)


class Modified(models.DateTimeField):
    def __init__(self, **options):
        super().__init__(**options | {"auto_now": True})


class Tenant(Base):
    slug = models.CharField(max_length=40, unique=True)


class Ticket(Base):
    status = models.CharField(max_length=20, default="open")
    title = models.TextField(default="")
    modified = Modified()


class Document(Base):
    file = models.FileField()
    logo = models.FileField(storage=storages["logos"])
    scan = models.FileField(storage=storages["disk"])


class Remark(Base):
    content_type = models.ForeignKey(ContentType, models.DO_NOTHING, db_constraint=False)
    object_id = models.TextField()
    target = GenericForeignKey()
