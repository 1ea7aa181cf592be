"""The two models that Wagtail and django-mptt require a project to define."""

from __future__ import annotations

from django.db import models
from mptt.models import MPTTModel, TreeForeignKey
from wagtail.models import Page
from wagtail.search import index


class Article(Page):
    body = models.TextField(blank=True)

    content_panels = [*Page.content_panels, "body"]
    search_fields = [*Page.search_fields, index.SearchField("body")]


class Genre(MPTTModel):
    name = models.CharField(max_length=50)
    parent = TreeForeignKey("self", models.CASCADE, null=True, blank=True, related_name="children")
