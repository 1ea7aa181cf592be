"""The searched model and its history. Triggers fill the history and the full-text index."""

from __future__ import annotations

from django.db import models


class Page(models.Model):
    title = models.TextField()
    edited_at = models.TextField(default="never")

    def __str__(self) -> str:
        return self.title


class Edit(models.Model):
    """A record of one change to a page's title."""

    page = models.IntegerField()
    title = models.TextField()

    def __str__(self) -> str:
        return self.title
