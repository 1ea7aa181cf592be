"""The pages that the benchmark requests."""

from __future__ import annotations

import time

from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils import timezone
from rest_framework.decorators import api_view
from rest_framework.request import Request

from benchmarks.project.models import Item
from raftdjango.storage import serve

HEAVY_PAGE_S = 0.02
FILE_BYTES = 16 * 2**20
"""Larger than the buffers between the web server and a visitor."""


def create_item() -> None:
    Item.objects.create(owner=1, name="item", price=1, created=timezone.now())


def prepare(request: HttpRequest) -> HttpResponse:
    return HttpResponse(default_storage.save("large", ContentFile(bytes(FILE_BYTES))))


def page(request: HttpRequest) -> HttpResponse:
    return HttpResponse(f"{Item.objects.first()}".ljust(10_000))


def heavy_page(request: HttpRequest) -> HttpResponse:
    """Compute without releasing the GIL, as a large template does."""
    deadline = time.thread_time() + HEAVY_PAGE_S
    while time.thread_time() < deadline:
        sum(range(100))
    return HttpResponse()


def write(request: HttpRequest) -> HttpResponse:
    """Return how many milliseconds five inserts take once the transaction holds the write lock."""
    create_item()
    start = time.perf_counter()
    for _ in range(5):
        create_item()
    return HttpResponse(1000 * (time.perf_counter() - start))


@api_view(["POST"])
def upload(request: Request) -> HttpResponse:
    """Read the body while holding the write lock."""
    create_item()
    return HttpResponse(len(request.data))


urlpatterns = [
    path("prepare", prepare),
    path("page", page),
    path("heavy", heavy_page),
    path("write", write),
    path("upload", upload),
    path("download", serve, {"path": "large"}),
]
