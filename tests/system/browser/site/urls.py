"""The admin, behind a content security policy that allows only the site's own files."""

from __future__ import annotations

from collections.abc import Callable

from django.contrib import admin
from django.http import HttpRequest, HttpResponse
from django.urls import path

from tests.support.project.models import Account, Note

POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; "
    "form-action 'self'; base-uri 'none'"
)
View = Callable[[HttpRequest], HttpResponse]


def strict_policy(get_response: View) -> View:
    def answer(request: HttpRequest) -> HttpResponse:
        if request.path == "/favicon.ico":
            return HttpResponse(status=204)
        response = get_response(request)
        response.headers["Content-Security-Policy"] = POLICY
        return response

    return answer


@admin.register(Account)
class AccountAdmin(admin.ModelAdmin):
    actions = ("empty",)

    @admin.action
    def empty(self, request, queryset):
        queryset.update(balance=0)


admin.site.register(Note)
urlpatterns = [path("admin/", admin.site.urls)]
