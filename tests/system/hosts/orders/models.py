from django.db import models


class Heartbeat(models.Model):
    """A write by a periodic task, a job or another background process."""

    source = models.TextField()
    machine = models.TextField()
    version = models.IntegerField()
    one_euro = models.BigIntegerField()


class Order(models.Model):
    key = models.SlugField(unique=True)
    price = models.BigIntegerField()
    paid = models.BigIntegerField(default=0)
    comment = models.TextField()
    coupon = models.TextField(default="")
