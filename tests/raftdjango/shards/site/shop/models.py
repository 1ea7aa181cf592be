"""Orders with lines, and a relation to a model that is not sharded."""

from django.db import models


class Order(models.Model):
    tenant = models.CharField(max_length=40)
    user = models.ForeignKey(
        "auth.User", models.DO_NOTHING, db_constraint=False, null=True, blank=True
    )
    currencies = models.ManyToManyField("Currency", blank=True)

    def __str__(self) -> str:
        return f"order of {self.tenant}"


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)

    def __str__(self) -> str:
        return f"line {self.pk}"


class Currency(models.Model):
    code = models.CharField(max_length=3)

    def __str__(self) -> str:
        return self.code
