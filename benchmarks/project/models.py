"""One table with ten columns and one extra index, as in the benchmarks of similar systems."""

from __future__ import annotations

import uuid

from django.db import models


class Item(models.Model):
    """A typical model with a mix of field types."""

    owner = models.IntegerField(db_index=True)
    name = models.CharField(max_length=80)
    note = models.TextField(default="")
    token = models.UUIDField(default=uuid.uuid4)
    price = models.DecimalField(max_digits=10, decimal_places=2)
    weight = models.FloatField(default=1.5)
    active = models.BooleanField(default=True)
    count = models.IntegerField(default=0)
    created = models.DateTimeField()

    def __str__(self) -> str:
        return self.name


class Entry(models.Model):
    """A key and its value, for the comparison with the cache."""

    key = models.CharField(max_length=80, primary_key=True)
    data = models.BinaryField(null=True)
    number = models.IntegerField(null=True)

    def __str__(self) -> str:
        return self.key
