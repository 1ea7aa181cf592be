"""The workloads' tables. An explicit primary key is specific to a client or to a time window."""

from __future__ import annotations

from django.db import models


class Base(models.Model):
    """Sets `app_label`, because the runner imports the models without installing the app."""

    class Meta:
        abstract = True
        app_label = "workloads"


class Register(Base):
    id = models.IntegerField(primary_key=True)
    value = models.IntegerField(null=True)
    touched = models.IntegerField(default=0)


class BankAccount(Base):
    id = models.IntegerField(primary_key=True)
    balance = models.IntegerField()


class Numbers(Base):
    """A list of numbers, stored as text with a space before each number."""

    id = models.IntegerField(primary_key=True)
    text = models.TextField(default="")

    def elements(self) -> list[int]:
        return [int(word) for word in self.text.split()]


class Place(Base):
    """A list element with a zero-based position. No constraint prevents duplicate positions."""

    list = models.IntegerField(db_index=True)
    position = models.IntegerField()
    element = models.IntegerField()


class Element(Base):
    """A set element. No constraint prevents duplicates."""

    value = models.IntegerField()


class LockedRow(Base):
    name = models.CharField(max_length=40, unique=True)
    owner = models.CharField(max_length=40)


class Parent(Base):
    id = models.IntegerField(primary_key=True)


class Child(Base):
    parent = models.ForeignKey(Parent, on_delete=models.CASCADE)
    token = models.IntegerField(unique=True)


class Doctor(Base):
    """Each shift has two doctors, one of whom must stay on call."""

    id = models.IntegerField(primary_key=True)
    shift = models.IntegerField(db_index=True)
    on_call = models.BooleanField(default=True)


class Counter(Base):
    id = models.IntegerField(primary_key=True)
    value = models.IntegerField(default=0)


class Page(Base):
    """The page of one user."""

    user = models.CharField(max_length=40, primary_key=True)
    value = models.IntegerField()


class Invoice(Base):
    owner = models.BigIntegerField()


class Ticket(Base):
    owner = models.BigIntegerField()


class Tally(Base):
    value = models.IntegerField(default=0)
