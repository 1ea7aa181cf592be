"""The applications' own views, and an error page that names the exception."""

from __future__ import annotations

import sys

from django.apps import apps
from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import include, path
from mptt.admin import DraggableMPTTAdmin

from raftdjango.storage import serve
from tests.system.sites.project.models import Genre

admin.site.register(Genre, DraggableMPTTAdmin)

urlpatterns = [
    path("i18n/", include("django.conf.urls.i18n")),
    path("admin/", admin.site.urls),
    path("media/<path:path>", serve),
    path("cms/", include("wagtail.admin.urls")),
    path("shop/", include(apps.get_app_config("oscar").urls[0])),
    path("", include("wagtail.urls")),
]


def handler500(request: HttpRequest) -> HttpResponse:
    error = sys.exception()
    return HttpResponse(f"{type(error).__name__}: {error}", "text/plain", status=500)
