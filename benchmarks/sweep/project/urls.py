"""The admin, an API for books, and an async view."""

from __future__ import annotations

from typing import Any

from django.contrib import admin
from django.db.transaction import non_atomic_requests
from django.http import HttpRequest, JsonResponse
from django.urls import path
from rest_framework import generics, pagination, serializers

from benchmarks.sweep.project.models import Book


class BookSerializer(serializers.ModelSerializer):
    class Meta:
        model = Book
        fields = ("author", "code", "title", "price", "stock")


class Books(generics.ListCreateAPIView):
    """Lists the books, and creates one book or a list of books."""

    queryset = Book.objects.order_by("pk")
    serializer_class = BookSerializer
    pagination_class = pagination.LimitOffsetPagination

    def get_serializer(self, *args: Any, **kwargs: Any) -> serializers.BaseSerializer:
        kwargs.setdefault("many", isinstance(kwargs.get("data"), list))
        return super().get_serializer(*args, **kwargs)


@non_atomic_requests
async def book(request: HttpRequest, pk: int) -> JsonResponse:
    found = await Book.objects.select_related("author").aget(pk=pk)
    by_author = await found.author.book_set.acount()
    return JsonResponse({"title": found.title, "books_by_author": by_author})


urlpatterns = [
    path("admin/", admin.site.urls),
    path("api/books/", Books.as_view()),
    path("books/<int:pk>/", book),
]
