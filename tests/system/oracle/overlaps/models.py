from django.db import models


class Cell(models.Model):
    """A cell in which every write stores a unique value."""

    value = models.TextField(default="")


class Receipt(models.Model):
    """In rounds with yields, each write to a cell also inserts a row here."""

    value = models.TextField()
