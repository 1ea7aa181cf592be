from django.db import models


class Cell(models.Model):
    """Each write gives it a value that no other has given."""

    value = models.TextField(default="")


class Receipt(models.Model):
    """In rounds with yields, each write to a cell also inserts a row here."""

    value = models.TextField()
