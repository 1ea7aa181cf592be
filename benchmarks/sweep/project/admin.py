"""The admin's pages for books and readings."""

from __future__ import annotations

from django.contrib import admin
from django.db.models import F, QuerySet
from django.http import HttpRequest

from benchmarks.sweep.project.models import Book, Reading


@admin.register(Book)
class BookAdmin(admin.ModelAdmin):
    list_display = ("title", "author", "price", "stock")
    list_filter = ("author",)
    search_fields = ("title",)


@admin.register(Reading)
class ReadingAdmin(admin.ModelAdmin):
    actions = ("increment",)

    @admin.action
    def increment(self, request: HttpRequest, queryset: QuerySet[Reading]) -> None:
        queryset.update(value=F("value") + 1)
