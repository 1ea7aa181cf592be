from django.db import models


class Cell(models.Model):
    """Each write gives it a value that no other has given."""

    value = models.TextField(default="")
