"""Products, orders with their lines, and notes."""

from django.conf import settings
from django.db import models

# Users are not sharded.
TO_USER = {"on_delete": models.CASCADE}
if settings.SHARDS:
    TO_USER = {"on_delete": models.DO_NOTHING, "db_constraint": False}


class Product(models.Model):
    name = models.CharField(max_length=40, unique=True)
    stock = models.IntegerField()

    def __str__(self) -> str:
        return self.name


class Order(models.Model):
    user = models.ForeignKey(settings.AUTH_USER_MODEL, **TO_USER)
    total = models.IntegerField(default=0)

    def __str__(self) -> str:
        return f"order {self.pk}"


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    product = models.ForeignKey(Product, models.CASCADE)

    def __str__(self) -> str:
        return f"line {self.pk}"


class Note(models.Model):
    user = models.ForeignKey(settings.AUTH_USER_MODEL, **TO_USER)
    text = models.TextField()

    def __str__(self) -> str:
        return self.text
