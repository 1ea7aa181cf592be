"""Tests that list the extra databases."""

from django import test

from gallery.unlisted import Common, WithClassData


class InTransaction(Common, WithClassData, test.TestCase):
    databases = "__all__"


class Committing(Common, test.TransactionTestCase):
    databases = frozenset({"default", "cache", "files"})
    fixtures = ("pictures.json",)
    serialized_rollback = True
