from django.db import models


class Document(models.Model):
    name = models.CharField(primary_key=True, max_length=100)
    title = models.CharField(max_length=100)
    text = models.TextField()

    class Meta:
        db_table = "documents"


class Order(models.Model):
    name = models.CharField(primary_key=True, max_length=100)
    address = models.CharField(max_length=100)
    status = models.CharField(max_length=100)

    class Meta:
        db_table = "orders"


class Grant(models.Model):
    """An OAuth authorization code, which can be exchanged for a token once."""

    code = models.CharField(primary_key=True, max_length=100)
