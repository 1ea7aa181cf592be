"""Tables with an index on a long random code, so that a large write revisits its spilled pages."""

from __future__ import annotations

from django.db import models


class Supplier(models.Model):
    def __str__(self) -> str:
        return f"Supplier {self.pk}"


class Product(models.Model):
    code = models.CharField(max_length=400, unique=True)
    description = models.TextField()
    supplier = models.ForeignKey(Supplier, on_delete=models.CASCADE)

    def __str__(self) -> str:
        return self.code


class Order(models.Model):
    """Django ignores this foreign key when it deletes products, so the database must enforce it."""

    product = models.ForeignKey(Product, on_delete=models.DO_NOTHING)

    def __str__(self) -> str:
        return f"Order {self.pk}"


class Price(models.Model):
    """A table without foreign keys, which the applier updates without a savepoint of its own."""

    code = models.CharField(max_length=400)
    cents = models.PositiveIntegerField()

    class Meta:
        indexes = (models.Index(fields=["code", "cents"], name="heavy_price_lookup"),)

    def __str__(self) -> str:
        return self.code
