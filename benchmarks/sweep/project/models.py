"""A small library, for ordinary work, and a narrow table, for statements on many rows."""

from __future__ import annotations

from django.db import models


class Author(models.Model):
    name = models.CharField(max_length=80)

    def __str__(self) -> str:
        return self.name


class Tag(models.Model):
    name = models.CharField(max_length=80)

    def __str__(self) -> str:
        return self.name


class Book(models.Model):
    author = models.ForeignKey(Author, models.CASCADE)
    tags = models.ManyToManyField(Tag, blank=True)
    code = models.CharField(max_length=20, unique=True)
    title = models.CharField(max_length=80)
    price = models.DecimalField(max_digits=10, decimal_places=2, default=10)
    stock = models.IntegerField(default=0)
    published = models.DateTimeField(null=True, blank=True)

    def __str__(self) -> str:
        return self.title


class Reading(models.Model):
    """No model refers to this one, so Django deletes its rows with a single statement."""

    author = models.ForeignKey(Author, models.CASCADE)
    value = models.IntegerField()
    note = models.CharField(max_length=40)

    def __str__(self) -> str:
        return self.note


class Document(models.Model):
    data = models.JSONField(default=dict)
    content = models.BinaryField(default=b"")
    views = models.IntegerField(default=0)

    def __str__(self) -> str:
        return f"Document {self.pk}"


class Price(models.Model):
    """The only model whose changes are watched, because watching slows down later writes."""

    cents = models.IntegerField()

    def __str__(self) -> str:
        return str(self.cents)
