from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.db import models


class Note(models.Model):
    content_type = models.ForeignKey(
        "contenttypes.ContentType", models.DO_NOTHING, db_constraint=False
    )
    object_id = models.BigIntegerField()
    target = GenericForeignKey()
    text = models.CharField(max_length=40)

    def __str__(self) -> str:
        return self.text


class Label(models.Model):
    name = models.CharField(max_length=40)

    def __str__(self) -> str:
        return self.name


class Order(models.Model):
    tenant = models.ForeignKey("tenants.Tenant", models.DO_NOTHING, db_constraint=False)
    user = models.ForeignKey("auth.User", models.DO_NOTHING, db_constraint=False)
    title = models.CharField(max_length=40)
    created = models.DateTimeField(auto_now_add=True)
    labels = models.ManyToManyField(Label, blank=True)
    notes = GenericRelation(Note, related_query_name="order")

    def __str__(self) -> str:
        return self.title


class Line(models.Model):
    order = models.ForeignKey(Order, models.CASCADE)
    amount = models.IntegerField(default=1)

    def __str__(self) -> str:
        return f"{self.amount} pieces"
