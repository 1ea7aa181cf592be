"""Views for `test_first_day.py`."""

from __future__ import annotations

import uuid

from django.http import HttpRequest, HttpResponse
from django.urls import path

from tests.support.project.models import Item


def remember(request: HttpRequest, value: str) -> HttpResponse:
    before = request.session.get("value", "")
    request.session["value"] = value
    return HttpResponse(before)


def create(request: HttpRequest) -> HttpResponse:
    Item.objects.create(name=uuid.uuid4().hex)
    return HttpResponse(str(Item.objects.count()))


urlpatterns = [path("remember/<value>", remember), path("create", create)]
