"""The programs' models, which cover every kind of field, constraint, relation and inheritance."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar

from django.db import models
from django.db.models import F, Q
from django.db.models.functions import Length, Lower, Now


class Key(models.BigAutoField):
    """An auto-increment primary key whose value can be preset.

    The judge presets the keys of a program that lost the write lock.
    """

    give: ContextVar[Callable[[models.Model], int | None]] = ContextVar("give")
    """Asks the running program for each new object's key. None lets SQLite choose."""

    def get_pk_value_on_save(self, instance: models.Model) -> int | None:
        return Key.give.get()(instance)


class Keyed(models.Model):
    """Base class for models whose new keys are always returned, so programs can refer to rows."""

    id = Key(primary_key=True)

    class Meta:
        abstract = True


class Author(Keyed):
    name = models.CharField(max_length=20, unique=True)
    credit = models.PositiveIntegerField(default=5)
    mentor = models.ForeignKey("self", models.SET_NULL, null=True)


class Tag(models.Model):
    name = models.CharField(max_length=20, primary_key=True, db_collation="NOCASE")
    uses = models.IntegerField(db_default=0)


class Book(Keyed):
    author = models.ForeignKey(Author, models.CASCADE)
    title = models.TextField()
    pages = models.IntegerField()
    is_best = models.BooleanField(default=False)
    tags = models.ManyToManyField(Tag)

    class Meta:
        constraints = [
            models.UniqueConstraint("author", Lower("title"), name="oracle_title"),
            models.UniqueConstraint(
                fields=["author"], condition=Q(is_best=True), name="oracle_best"
            ),
            models.CheckConstraint(condition=Q(pages__lt=30), name="oracle_pages"),
        ]


class Novel(Book):
    hero = models.CharField(max_length=20, unique=True, null=True)


class Pamphlet(Book):
    class Meta:
        proxy = True


class Loan(models.Model):
    id = models.UUIDField(primary_key=True)
    book = models.ForeignKey(Book, models.PROTECT)
    reader = models.OneToOneField(Author, models.DO_NOTHING)


class Cell(models.Model):
    pk = models.CompositePrimaryKey("x", "y")
    x = models.SmallIntegerField()
    y = models.CharField(max_length=20)
    value = models.IntegerField()


class Booking(Keyed):
    """A table without constraints, whose rows are valid only if transactions are serialized."""

    hour = models.IntegerField()
    number = models.IntegerField(default=0)


class Code(Keyed):
    """A table with a constraint that calls a Python function."""

    text = models.CharField(max_length=20)

    class Meta:
        constraints = [
            models.CheckConstraint(condition=Q(text__regex=r"^[a-k]"), name="oracle_code")
        ]


class Sample(Keyed):
    big = models.BigIntegerField(null=True)
    real = models.FloatField(null=True)
    money = models.DecimalField(max_digits=12, decimal_places=3, null=True)
    text = models.TextField(null=True, db_default="default")
    blob = models.BinaryField(null=True)
    flag = models.BooleanField(null=True)
    day = models.DateField(null=True)
    moment = models.DateTimeField(null=True)
    clock = models.TimeField(null=True)
    span = models.DurationField(null=True)
    data = models.JSONField(null=True)
    uuid = models.UUIDField(null=True)
    address = models.GenericIPAddressField(null=True)
    length = models.GeneratedField(
        expression=Length("text"), output_field=models.IntegerField(null=True), db_persist=True
    )
    half = models.GeneratedField(
        expression=F("big") / 2, output_field=models.BigIntegerField(null=True), db_persist=False
    )


class Note(Keyed):
    """A table with triggers.

    The triggers validate its rows, index them for full-text search, and write to `Audit` and `Tag`.
    """

    label = models.CharField(max_length=20, unique=True)
    body = models.TextField()


class Part(Keyed):
    """A table that is created without AUTOINCREMENT, so SQLite reuses the keys of deleted rows."""

    pair = models.TextField(null=True)

    class Meta:
        managed = False


class Audit(models.Model):
    what = models.TextField()


class Event(models.Model):
    """Inserts into this table may not return their keys, so no program may depend on the keys."""

    kind = models.IntegerField()
    code = models.IntegerField(null=True, unique=True)


class Stamp(models.Model):
    """A table whose timestamps are compared only with the values that the program received."""

    id = models.UUIDField(primary_key=True)
    at = models.DateTimeField(db_default=Now())
