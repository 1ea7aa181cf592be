"""Models with every kind of reference that an undo has to follow."""

from django.contrib.contenttypes.fields import GenericForeignKey, GenericRelation
from django.contrib.contenttypes.models import ContentType
from django.core.files.storage import storages
from django.db import models
from treebeard.mp_tree import MP_Node
from treebeard.ns_tree import NS_Node


class Router:
    """Keeps the visits in the database of the uploads, apart from their teams."""

    def db_for_write(self, model, **hints):
        return "files" if model._meta.model_name == "visit" else "default"

    db_for_read = db_for_write

    def allow_relation(self, first, second, **hints):
        return True

    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return (db == "files") == (model_name == "visit")


class Labeled(models.Model):
    label = models.TextField()
    """Identifies a row for the judge. It never changes, and no other row ever has it."""
    name = models.TextField(default="red")
    count = models.IntegerField(default=1)

    class Meta:
        abstract = True


class Note(Labeled):
    content_type = models.ForeignKey(ContentType, models.CASCADE)
    object_id = models.TextField()
    subject = GenericForeignKey()


class Team(Labeled):
    code = models.SlugField(primary_key=True)
    notes = GenericRelation(Note)


class Mention(Labeled):
    team = models.ForeignKey(Team, models.DO_NOTHING, db_constraint=False)


class Visit(Labeled):
    team = models.ForeignKey(Team, models.DO_NOTHING, db_constraint=False)


class Tag(Labeled):
    """Has no `GenericRelation`, so its notes outlive it."""

    code = models.SlugField(unique=True)


class Category(Labeled, NS_Node):
    pass


class Page(Labeled, MP_Node):
    modified = models.DateTimeField(auto_now=True)


class Article(Page):
    body = models.TextField(default="red")
    words = models.IntegerField(default=1)


class Restriction(Labeled):
    page = models.ForeignKey(Page, models.CASCADE)


class Project(Labeled):
    code = models.SlugField(unique=True)
    team = models.ForeignKey(Team, models.CASCADE)
    category = models.ForeignKey(Category, models.SET_NULL, null=True)
    file = models.FileField(storage=storages["logos"])
    modified = models.DateTimeField(auto_now=True)


class Task(Labeled):
    project = models.ForeignKey(Project, models.CASCADE, to_field="code")
    team = models.ForeignKey(Team, models.SET_NULL, null=True)
    blocker = models.ForeignKey("self", models.SET_NULL, null=True)
    tags = models.ManyToManyField(Tag)
    notes = GenericRelation(Note)
    modified = models.DateTimeField(auto_now=True)


class Bug(Task):
    body = models.TextField(default="red")
    words = models.IntegerField(default=1)


class Document(Labeled):
    task = models.ForeignKey(Task, models.CASCADE)
    file = models.FileField()
