from __future__ import annotations

import uuid

from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.db import models
from treebeard.mp_tree import MP_Node


class Base(models.Model):
    class Meta:
        abstract = True

    def __str__(self) -> str:
        return str(self.pk)


class Remark(Base):
    content_type = models.ForeignKey(ContentType, models.CASCADE, related_name="+")
    object_id = models.CharField(max_length=40)
    target = GenericForeignKey()


class Customer(Base):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    remarks = GenericRelation(Remark)


class Address(Base):
    customer = models.ForeignKey(Customer, models.CASCADE)


class Label(Base):
    pass


class Coupon(Base):
    pass


class Order(Base):
    number = models.CharField(max_length=20, unique=True)
    total = models.IntegerField(default=0)
    text = models.TextField(default="")
    customer = models.ForeignKey(Customer, models.CASCADE, null=True)
    coupon = models.ForeignKey(Coupon, models.SET_NULL, null=True)
    replaces = models.ForeignKey("self", models.CASCADE, null=True)
    labels = models.ManyToManyField(Label)
    remarks = GenericRelation(Remark)


class Gift(Order):
    wish = models.TextField(default="")


class Line(Base):
    order = models.ForeignKey(Order, models.CASCADE)
    amount = models.IntegerField(default=1)


class Locker(Base):
    pass


class Parcel(Base):
    line = models.ForeignKey(Line, models.CASCADE, db_constraint=False)
    locker = models.ForeignKey(Locker, models.SET_NULL, null=True, db_constraint=False)


class Ticket(Base):
    order = models.ForeignKey(Order, models.SET_NULL, null=True)


class Scan(Base):
    file = models.FileField()


class Visit(Base):
    order = models.ForeignKey(Order, models.SET_DEFAULT, null=True, default=None)


class Section(Base, MP_Node):
    pass
