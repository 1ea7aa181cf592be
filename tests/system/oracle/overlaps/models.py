from django.db import models


class Cell(models.Model):
    """A cell in which every write stores a unique value."""

    value = models.TextField(default="")


class Receipt(models.Model):
    """A row that is inserted with each write to a cell, in rounds that call `yield_lock()`."""

    value = models.TextField()
