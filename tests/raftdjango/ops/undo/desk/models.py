from __future__ import annotations

from django.contrib.contenttypes.fields import GenericForeignKey
from django.contrib.contenttypes.models import ContentType
from django.db import models
from treebeard.mp_tree import MP_Node
from treebeard.ns_tree import NS_Node


class Base(models.Model):
    class Meta:
        abstract = True

    def __str__(self) -> str:
        return str(self.pk)


class Team(Base):
    slug = models.SlugField(primary_key=True)
    code = models.CharField(max_length=20, unique=True, null=True)
    motto = models.TextField(default="")


class Tag(Base):
    pass


class Ticket(Base):
    title = models.TextField(default="")
    status = models.TextField(default="open")
    price = models.IntegerField(default=10)
    currency = models.TextField(default="EUR")
    modified = models.DateTimeField(auto_now=True)
    team = models.ForeignKey(Team, models.CASCADE, null=True)
    sponsor = models.ForeignKey(Team, models.SET_NULL, null=True, to_field="code", related_name="+")
    tags = models.ManyToManyField(Tag)


class Incident(Ticket):
    severity = models.IntegerField(default=1)


class Comment(Base):
    ticket = models.ForeignKey(Ticket, models.CASCADE)
    text = models.TextField(default="")
    token = models.IntegerField(unique=True, null=True)
    reply_to = models.ForeignKey("self", models.CASCADE, null=True)


class Watch(Base):
    team = models.ForeignKey(Team, models.DO_NOTHING, db_constraint=False)


class Note(Base):
    content_type = models.ForeignKey(ContentType, models.CASCADE, related_name="+")
    object_id = models.TextField()
    target = GenericForeignKey()


class Invoice(Base):
    """The only model in the database "other"."""

    team = models.ForeignKey(Team, models.DO_NOTHING, db_constraint=False)


class Scan(Base):
    file = models.FileField()


class Slot(Base):
    position = models.IntegerField(unique=True)

    class Meta:
        constraints = (models.CheckConstraint(condition=models.Q(position__lt=10**6), name="low"),)


class Page(Base, MP_Node):
    name = models.TextField()


class WagtailPage(Base, MP_Node):
    """Has the columns from which Wagtail builds a page's URL."""

    slug = models.SlugField()
    url_path = models.TextField()


WagtailPage.__bases__ += (type("AbstractPage", (), {"__module__": "wagtail.models.pages"}),)


class SortedPage(Base, MP_Node):
    name = models.TextField()
    node_order_by = ("name",)


class Category(Base, NS_Node):
    name = models.TextField()
